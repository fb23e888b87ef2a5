"""`orderwire bridge mqtt`."""

import gc
import socket
from pathlib import Path

import click

from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.bridge.flow import BridgeFlow, carries_topics
from orderwire.cli.bridge.running import run_bridge
from orderwire.cli.options import mqtt_login
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.net.addresses import join_address
from orderwire.recorder.adapter import Selection
from orderwire.recorder.mqtt.adapter import MqttAdapter
from orderwire.recorder.mqtt.connection import MqttServer, Protocol
from orderwire.recorder.mqtt.names import pattern_of
from orderwire.recorder.mqtt.retained import QUEUE_DEFAULT, random_client_id
from orderwire.recorder.mqtt.sessions import MqttSessions

SESSION_S = 7 * 24 * 3_600
_YOUNG_OBJECTS = 30_000
"""More than a batch of messages allocates, so that the garbage collector does not scan each one."""
_PROTOCOLS = {
    "auto": [*Protocol],
    "5": [Protocol.V5],
    "3.1.1": [Protocol.V311_BRIDGE, Protocol.V311],
}


@click.command(
    "mqtt",
    cls=BridgeCommand,
    topic_signs=" =<>",
    epilog="Example:  orderwire bridge mqtt --url mqtt://localhost --in 'plant/**'",
    sections={"MQTT security": "--username --password-file --mqtt-ca --mqtt-cert --mqtt-key"},
)
@mqtt_login.URL
@carries_topics
@click.option(
    "--protocol",
    type=click.Choice(list(_PROTOCOLS)),
    default="auto",
    help="MQTT version. auto is 5, or 3.1.1 if the server refuses that.",
)
@click.option("--username", metavar="USER", help="MQTT user, if --url has none.")
@mqtt_login.PASSWORD_FILE
@mqtt_login.CA
@mqtt_login.CERT
@mqtt_login.KEY
@click.option(
    "--mqtt-client-id",
    metavar="ID",
    help="Names the session in which the server queues messages while the bridge is away. Default "
    "with --durability persistent: that of the last run on this host with the same --me and "
    "overlapping --in. Otherwise there is no session.",
)
@click.option(
    "--mqtt-queue",
    type=click.IntRange(0),
    default=QUEUE_DEFAULT,
    metavar="N",
    help="Messages that the server queues for the bridge, in Mosquitto max_queued_messages. If as "
    "many have waited, the time is a gap, unless the server's counter shows that it dropped none.",
)
@click.option(
    "--mqtt-trust-session",
    is_flag=True,
    help="Vouch that the server keeps every message while the bridge is stopped or disconnected. "
    "`lake gaps` then lists such a time as an assumption instead of a gap.",
)
@click.option(
    "--retain",
    multiple=True,
    metavar="PATTERN",
    help="Publish these --out topics as retained. Repeatable. Default: only transient-local "
    "samples, and messages that were retained on another MQTT server.",
)
@click.option(
    "--max-age-ms",
    type=click.IntRange(0, SESSION_S * 1_000),
    default=0,
    show_default=False,
    help="Drop older --out samples, such as the commands of an outage, unless they are retained. "
    "Default: 0, which is no limit.",
)
@click.option(
    "--origin",
    metavar="NAME",
    help="Name of the server, for loop prevention. Give all its bridges the same one if they reach "
    "it at different addresses.",
)
@joins_group(None)
def command(
    joining: Joining,
    flow: BridgeFlow,
    url: str,
    protocol: str,
    username: str | None,
    password_file: Path | None,
    mqtt_ca: Path | None,
    mqtt_cert: Path | None,
    mqtt_key: Path | None,
    mqtt_client_id: str | None,
    origin: str | None,
    retain: tuple[str, ...] = (),
    max_age_ms: int = 0,
    mqtt_queue: int = QUEUE_DEFAULT,
    mqtt_trust_session: bool = False,
) -> None:
    """Exchange topics with an MQTT server.

    User properties are headers, and retained messages are last values. With --durability
    persistent, a QoS 1 message is acknowledged only after the spool or the log has it. Runs until
    Ctrl-C, and exits with status 1 if any message was lost.
    """
    login = mqtt_login.read_login(url, username, password_file, mqtt_ca, mqtt_cert, mqtt_key)
    if origin is not None and len(origin.split()) != 1:
        raise click.UsageError(f"--origin {origin!r} must be one word")
    if retain and not flow.patterns_out:
        raise click.UsageError("--retain has no effect without --out")
    if max_age_ms and not flow.patterns_out:
        raise click.UsageError("--max-age-ms has no effect without --out")
    if mqtt_trust_session and flow.durability != "persistent":
        raise click.UsageError("--mqtt-trust-session has no effect without --durability persistent")

    def create() -> MqttAdapter:
        topics_in, topics_out = flow.selections(pattern_of)
        retained = Selection([*map(pattern_of, retain)])
        sessions = None
        client_id = random_client_id()
        if mqtt_client_id or flow.durability == "persistent":
            owner = joining.me or socket.gethostname()
            address = join_address(login.host, login.port)
            sessions = MqttSessions(address, owner, topics_in.patterns, mqtt_client_id)
            client_id = sessions.current.client_id
            click.get_current_context().call_on_close(sessions.close)
        session_s = SESSION_S if sessions else 0
        server = MqttServer(**login._asdict(), client_id=client_id, session_s=session_s)
        return MqttAdapter(
            topics_in,
            topics_out,
            server,
            _PROTOCOLS[protocol],
            origin=origin,
            retained=retained,
            sessions=sessions,
            max_age_s=max_age_ms / 1_000,
            destination=f"{joining.brokers or joining.address} {flow.prefix} {flow.kafka_topic}",
            queue_size=mqtt_queue,
            trusts_session=mqtt_trust_session,
        )

    gc.set_threshold(_YOUNG_OBJECTS)
    run_bridge(joining, flow.with_kept_patterns(pattern_of), create)
