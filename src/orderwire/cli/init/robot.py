"""`orderwire init robot`."""

import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from orderwire.base import LocalProtocolError
from orderwire.base.extras import distribution, install_command
from orderwire.cli.init import set_up
from orderwire.cli.init.installation import install, print_start
from orderwire.cli.init.set_up import NewFile, PortChooser, SetUp, SystemdService
from orderwire.cli.init.toml_files import Key, example, toml_file
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, progress
from orderwire.recorder.enrolment.enrolment_file import Enrolment, read_enrolment

LOGIN_S = 5.0
BRIDGE_START_S = 20.0
"""Short, because a robot may be set up away from its server."""
_LOGIN_FILE = "robot.properties"
_CA_FILE = "ca.pem"
_LIBRARIES = "cyclonedds", "rosbags", "confluent_kafka", "prometheus_client", "cryptography"
_ROS_VARIABLES = (
    "CYCLONEDDS_URI",
    "ROS_AUTOMATIC_DISCOVERY_RANGE",
    "ROS_DISTRO",
    "ROS_LOCALHOST_ONLY",
    "ROS_STATIC_PEERS",
)
"""They decide which nodes and types the bridge sees, and a service does not source setup.bash."""


@click.command(
    cls=SectionedCommand, epilog="Example:  orderwire init robot robot --enrolment r1.enrolment"
)
@click.option(
    "--enrolment",
    "enrolment_file",
    required=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="The file from `orderwire fleet enrol --server`.",
)
@click.option(
    "--dds-domain",
    type=click.IntRange(0, 232),
    default=0,
    show_default=False,
    envvar="ROS_DOMAIN_ID",
    help="The robot's ROS domain. Default: $ROS_DOMAIN_ID, or 0.",
)
@set_up.folder_options
def robot(folder: Path, systemd: bool, enrolment_file: Path, dds_domain: int) -> None:
    """Set up a robot's ROS 2 bridge in DIR.

    It tries the login, but only warns if that fails, because the robot may be offline.
    """
    try:
        enrolment = read_enrolment(enrolment_file)
    except LocalProtocolError as error:
        raise click.BadParameter(str(error), param_hint="--enrolment") from None
    if missing := [each for each in _LIBRARIES if find_spec(each) is None]:
        name = distribution()
        extras = "ros2" if name == "orderwire" else "ros2,persistent,metrics,tls"
        problem = (
            f"the bridge needs {', '.join(missing)}; install {name}[{extras}], for example with "
            f"{install_command(name, extras)}"
        )
        if systemd:
            raise click.ClickException(problem)
        progress(f"warning: {problem}")
    if "confluent_kafka" not in missing:
        _try_login(enrolment)

    environment = {name: os.environ[name] for name in _ROS_VARIABLES if os.environ.get(name)}
    ports = PortChooser()
    http = ports.local("the bridge's /metrics", 9101)
    ca = Path(os.path.abspath(folder), _CA_FILE)
    settings = _bridge_file(enrolment, dds_domain, http, systemd=systemd)
    files = {
        "bridge.toml": NewFile(settings.encode()),
        _LOGIN_FILE: set_up.client_file(enrolment.user, enrolment.password, ca),
        _CA_FILE: NewFile(enrolment.ca.encode()),
    }
    bridge = SystemdService("bridge", http, BRIDGE_START_S, environment)
    described = SetUp(files=files, services=[bridge], data_folders=["spool"], notes=ports.notes)
    install(described, folder, systemd=systemd)
    progress(f"{enrolment.source} records ROS domain {dds_domain}; delete {enrolment_file} now")
    if systemd:
        progress("running; follow its log with:")
        emit("journalctl -f -u orderwire@bridge")
    else:
        print_start(described, folder)


def _try_login(enrolment: Enrolment) -> None:
    from confluent_kafka import KafkaError, KafkaException, Producer

    errors: list[Any] = []
    client = Producer(
        {
            "bootstrap.servers": enrolment.brokers,
            "ssl.ca.pem": enrolment.ca,
            "error_cb": errors.append,
            "log_level": 0,
            **set_up.client_login(enrolment.user, enrolment.password),
        }
    )
    try:
        client.list_topics(timeout=LOGIN_S)
    except KafkaException as error:
        client.poll(0)
        causes = [each for each in errors if each.code() != KafkaError._ALL_BROKERS_DOWN]
        cause = causes[-1] if causes else error.args[0]
        is_refused = cause.code() == KafkaError._AUTHENTICATION
        remedy = "enrol it again if it was revoked" if is_refused else "check the server's address"
        progress(
            f"warning: cannot log in at {enrolment.brokers}: {cause.str()}; {remedy}. Until that "
            "works, messages stay in the spool"
        )
    else:
        progress(f"logged in at {enrolment.brokers} as {enrolment.user}")


def _bridge_file(enrolment: Enrolment, dds_domain: int, http: str, *, systemd: bool) -> str:
    return toml_file(
        "bridge ros2",
        Key("system", "ros2", "The kind of bridge."),
        Key("dds-domain", dds_domain, "The robot's ROS_DOMAIN_ID. That variable overrides it."),
        Key("in", ["/**"], "The topics to record."),
        Key("durability", "persistent", "Write them to the log."),
        Key("brokers", enrolment.brokers, "The server."),
        Key("client-config", _LOGIN_FILE, "This robot's login."),
        Key("prefix", enrolment.source, "The robot's name. Its login allows no other."),
        Key("kafka-topic", enrolment.kafka_topic, "The robot's own topic of the log."),
        set_up.spool_key(systemd=systemd),
        Key(
            "keep",
            ["/camera/**"],
            "These topics are too heavy to upload. They stay here, in a ring of 10 GiB.",
        ),
        Key("upload-on", ["/alarm"], "Upload the kept topics around each message of these."),
        example("upload-when", ["/e_stop.data == true"], "And when such a condition becomes true."),
        example("upload-kbit", 1_800, "Limit the upload. Choose a tenth below the uplink's speed."),
        example(
            "types",
            ["/opt/ros/humble/share", "/opt/robot/install"],
            "The folders with the .msg files, for Humble. From Jazzy on, the nodes supply them.",
        ),
        set_up.http_key(http),
    )
