"""`orderwire init plant`."""

import asyncio
import ssl
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from orderwire.base import LocalProtocolError
from orderwire.base.patterns import Patterns
from orderwire.cli.init import set_up
from orderwire.cli.init.installation import install, print_command, print_start
from orderwire.cli.init.machine_zone import plant_zone
from orderwire.cli.init.services import java_environment
from orderwire.cli.init.set_up import UP_START_S, NewFile, PortChooser, SetUp, SystemdService
from orderwire.cli.init.toml_files import Key, example, toml_file
from orderwire.cli.options import mqtt_login
from orderwire.cli.options.mqtt_login import PASSWORD_VARIABLE, MqttLogin
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import progress
from orderwire.net.addresses import join_address
from orderwire.recorder.mqtt.connection import MqttRefusedError, MqttServer
from orderwire.recorder.mqtt.names import check_shared, is_shared, pattern_of
from orderwire.recorder.mqtt.probe import Probed, probe
from orderwire.recorder.mqtt.retained import random_client_id

EVERY_TOPIC = "+/+/#", "+"
"""They select the same topics as `#`, which EMQX refuses by default. Each has its own gaps."""
PROBE_S = 30.0
LISTEN_S = 2.0
"""How long the check waits for a first message."""
BRIDGE_START_S = 30.0


@click.command(
    cls=SectionedCommand, epilog="Example:  orderwire init plant plant --url mqtt://localhost"
)
@mqtt_login.URL
@click.option(
    "--in",
    "patterns",
    multiple=True,
    metavar="PATTERN",
    help="Record only these MQTT topics. Repeatable. Default: all.",
)
@click.option(
    "--time-zone",
    metavar="ZONE",
    help="The plant's time zone, such as Europe/Berlin. Default: this machine's.",
)
@mqtt_login.PASSWORD_FILE
@mqtt_login.CA
@mqtt_login.CERT
@mqtt_login.KEY
@set_up.folder_options
def plant(
    folder: Path,
    systemd: bool,
    url: str,
    patterns: tuple[str, ...],
    time_zone: str | None,
    password_file: Path | None,
    mqtt_ca: Path | None,
    mqtt_cert: Path | None,
    mqtt_key: Path | None,
) -> None:
    """Set up the recording of an MQTT server in DIR, with a table, a console and a SQL port.

    It first logs in and subscribes, and asks for the user's password if it has none. DIR gets
    copies of the password and the certificates.
    """
    zone = plant_zone(time_zone)
    login = mqtt_login.read_login(url, None, password_file, mqtt_ca, mqtt_cert, mqtt_key)
    set_up.require_server_programs("paho")
    if login.username and login.password is None and sys.stdin.isatty():
        question = f"Password of {login.username}"
        typed = click.prompt(question, "", hide_input=True, show_default=False, err=True)
        login = login._replace(password=typed or None)
    patterns = _accepted_patterns(login, patterns)
    if time_zone is None:
        progress(f"the plant's time zone is {zone}, as on this machine; ingest.toml can change it")

    login_keys, files = _login_files(login, mqtt_ca, mqtt_cert, mqtt_key)
    ports = PortChooser()
    broker = ports.local("the broker", set_up.BROKER_PORT)
    console = ports.local("the console", 8092)
    sql = ports.local("the SQL service", 3307)
    up = SystemdService("up", ports.local("/metrics", 9100), UP_START_S, java_environment())
    services = [up]
    bridge_keys = _bridge_keys(url, login_keys, patterns, broker, systemd=systemd)
    if systemd:  # its own unit limits it, and lets it record while `up` is stopped
        bridge = SystemdService(
            "bridge", ports.local("the bridge's /metrics", 9101), BRIDGE_START_S
        )
        services.append(bridge)
        bridge_keys.append(set_up.http_key(bridge.http))
    settings = {
        "up.toml": toml_file("up", *_up_keys(broker, console, sql, up.http, systemd=systemd)),
        "bridge.toml": toml_file("bridge mqtt", *bridge_keys),
        "ingest.toml": toml_file("ingest", *_ingest_keys(zone, systemd=systemd)),
    }
    files |= {name: NewFile(text.encode()) for name, text in settings.items()}
    files |= set_up.prometheus_files([each.http for each in services], "server", "fleet", "device")
    described = SetUp(
        files=files, services=services, data_folders=("data", "lake", "spool"), notes=ports.notes
    )
    install(described, folder, systemd=systemd)
    if systemd:
        progress(f"recording; the console is at http://{console}/#tables")
        lake = set_up.up_path("lake", systemd=True)
        print_command("once messages have arrived, check it with:", "lake", "gaps", "--lake", lake)
    else:
        print_start(described, folder)


def _accepted_patterns(login: MqttLogin, given: tuple[str, ...]) -> tuple[str, ...]:
    """Check the connection, and return the patterns with which it works."""
    address = join_address(login.host, login.port)
    patterns = given or ("#",)
    try:
        try:
            probed = _probe(login, patterns)
        except (MqttRefusedError, ConnectionError):  # a server may also disconnect for a filter
            if given:
                raise
            patterns = EVERY_TOPIC
            probed = _probe(login, patterns)
    except OSError as error:
        reason = str(error) or f"no response within {PROBE_S:g} s"
        raise click.ClickException(f"MQTT server {address}: {reason}{_remedy(error)}") from None
    progress(f"connected to {address} with {probed.protocol.value}")
    if not probed.has_messages and not all(map(is_shared, patterns)):  # those are not tried
        progress(
            f"no message has arrived within {LISTEN_S:g} s; if the table stays empty although "
            "devices publish, check --in, and that the server's ACL lets this client read"
        )
    return patterns


def _probe(login: MqttLogin, texts: Sequence[str]) -> Probed:
    try:
        patterns = Patterns([pattern_of(each) for each in texts]).texts
        check_shared(patterns)
    except LocalProtocolError as error:
        raise click.BadParameter(str(error), param_hint="--in") from None
    server = MqttServer(**login._asdict(), client_id=random_client_id(), session_s=0)
    return asyncio.run(asyncio.wait_for(probe(server, patterns, LISTEN_S), PROBE_S))


def _remedy(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return "; give its CA as --mqtt-ca, and in --url a name that its certificate has"
    if isinstance(error, MqttRefusedError):
        return (
            f". A login is USER@ in --url, with --password-file or ${PASSWORD_VARIABLE}, and the "
            "server's ACL must let it read --in"
        )
    return "; check that the server runs, and the scheme, host and port of --url"


def _login_files(
    login: MqttLogin, ca: Path | None, cert: Path | None, key: Path | None
) -> tuple[list[Key], dict[str, NewFile]]:
    """Return the bridge's keys for the login, and the files that they name."""
    keys = []
    files = {}
    comment = "The file with the password of the user in `url`, as in mqtts://USER@HOST."
    has_password = bool(login.username and login.password)
    keys.append(Key("password-file", "mqtt-password", comment, is_set=has_password))
    if has_password:
        files["mqtt-password"] = NewFile(f"{login.password}\n".encode(), is_secret=True)
    for option, path, name, comment in (
        ("mqtt-ca", ca, "mqtt-ca.pem", "The authority of the MQTT server's certificate."),
        ("mqtt-cert", cert, "mqtt-client.pem", "The bridge's certificate for the MQTT server."),
        ("mqtt-key", key, "mqtt-client.key", "The private key of that certificate."),
    ):
        if path is not None:
            keys.append(Key(option, name, comment))
            data = path.read_bytes()
            files[name] = NewFile(data, is_secret=b"PRIVATE KEY" in data)
    return keys, files


def _bridge_keys(
    url: str, login: Sequence[Key], patterns: Sequence[str], broker: str, *, systemd: bool
) -> list[Key]:
    return [
        Key("system", "mqtt", "The kind of bridge."),
        Key("url", url, "The MQTT server; mqtts:// for TLS."),
        *login,
        Key("in", list(patterns), "The topics to record, as MQTT's filters."),
        Key(
            "mqtt-client-id",
            random_client_id(),
            "Names the session in which the server queues messages while the bridge is away. No "
            "other client may have this id, so change it in a copy of this file.",
        ),
        Key("durability", "persistent", "Write them to the log."),
        Key("brokers", broker, "The log, which is `listen` in up.toml."),
        Key(
            "kafka-topic",
            "plant",
            "All MQTT topics share this topic of the log, which keeps thousands of devices cheap.",
        ),
        set_up.spool_key(systemd=systemd),
        example(
            "mqtt-queue",
            100_000,
            "How many messages the server queues for the bridge; in Mosquitto, "
            "max_queued_messages. The default is 1000.",
        ),
        example(
            "mqtt-trust-session",
            True,
            "With this you vouch that the server keeps every message while the bridge is away, "
            "which MQTT cannot show. Without it, `lake gaps` lists such a time as unknown. The "
            "plant guide has the settings that Mosquitto needs.",
        ),
    ]


def _up_keys(broker: str, console: str, sql: str, http: str, *, systemd: bool) -> list[Key]:
    bridge = Key("bridge", ["bridge.toml"], "Also run this bridge.")
    return [
        set_up.data_key(systemd=systemd),
        Key("listen", broker, "The log's address. Every user of this machine can read and write."),
        *([] if systemd else [bridge]),
        Key("ingest", ["ingest.toml"], "Also run this ingest, which copies the log into a table."),
        set_up.console_key(console),
        Key("sql", sql, "Grafana, Excel and other tools connect here as they would to MySQL."),
        set_up.http_key(http),
        Key(
            "gauge",
            ["plant/#=celsius", "zigbee2mqtt/+=temperature", "tele/+/SENSOR=DS18B20.Temperature"],
            "Export these latest values for the alerts of device-rules.yml, each as TOPICS=TAG. "
            "Replace the examples, two of which are for Zigbee2MQTT and Tasmota.",
        ),
    ]


def _ingest_keys(zone: str, *, systemd: bool) -> list[Key]:
    return [
        Key("topic", ["#"], "The topics of the log that become rows."),
        Key("exclude", ["zigbee2mqtt/bridge/#"], "Except these, which hold no readings."),
        Key("format", "tags", "One row per reading, so that no device needs a schema."),
        Key("table", "plant", "The table's name."),
        *set_up.lake_keys(systemd=systemd),
        Key("trigger", "10s", "How often rows are added."),
        Key(
            "time-zone",
            [zone],
            "The plant's zone, in which its days and shifts begin. It also applies to a payload's "
            'local time. For devices in another zone, add an entry such as "tele/garage/#=UTC".',
        ),
        Key(
            "shifts",
            ["06:00", "14:00", "22:00"],
            "When each shift begins, for the column `shift` of the table's views. An entry can "
            'have a name, as in "early=06:00".',
        ),
        example(
            "time-field",
            ["Time"],
            "A usual field such as `timestamp` already gives its readings their time, if it has an "
            "offset or is a Unix time. Name other fields here, and those with a local time whose "
            "clock and zone are right. A reading without a time gets that of its arrival.",
        ),
    ]
