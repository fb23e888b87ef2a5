"""`orderwire bridge mqtt`."""

import gc
import os
import socket
import ssl
from pathlib import Path
from urllib.parse import unquote, urlsplit

import click

from orderwire.aio.net.addresses import is_loopback, join_address
from orderwire.bridges.adapter import Selection
from orderwire.bridges.mqtt.adapter import MqttAdapter
from orderwire.bridges.mqtt.connection import Protocol, Server
from orderwire.bridges.mqtt.names import pattern_of
from orderwire.bridges.mqtt.retained import QUEUE_DEFAULT, random_client_id
from orderwire.bridges.mqtt.sessions import Sessions
from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.bridge.running import Flow, carries_topics, run_bridge
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.output import progress

PASSWORD_VARIABLE = "ORDERWIRE_MQTT_PASSWORD"
SESSION_S = 7 * 24 * 3_600
_YOUNG_OBJECTS = 30_000
"""More than a batch of messages allocates, so that the garbage collector does not scan each one."""
_PORTS = {"mqtt": 1883, "mqtts": 8883}
_PROTOCOLS = {
    "auto": [*Protocol],
    "5": [Protocol.V5],
    "3.1.1": [Protocol.V311_BRIDGE, Protocol.V311],
}
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


def _parse_url(text: str) -> tuple[bool, str, int, str | None]:
    """Parse --url into whether it uses TLS, the host, the port and the user.

    Error messages do not repeat the URL.
    """
    expected = "expected mqtt://[USER@]HOST[:PORT], or mqtts://… for TLS"
    try:
        url = urlsplit(text)
        port = _PORTS[url.scheme] if url.port is None else url.port
        (url.hostname or "").encode("idna")
    except (ValueError, KeyError):
        raise click.BadParameter(expected, param_hint="--url") from None
    if url.password is not None:
        raise click.BadParameter(
            f"other users could read a password here; give --password-file or ${PASSWORD_VARIABLE}",
            param_hint="--url",
        )
    if url.scheme not in _PORTS or not url.hostname or not port or url.path.strip("/") or url.query:
        raise click.BadParameter(expected, param_hint="--url")
    return url.scheme == "mqtts", url.hostname, port, url.username and unquote(url.username)


def _read_password(path: Path | None) -> str | None:
    if path is None:
        return os.environ.get(PASSWORD_VARIABLE) or None
    try:
        with path.open(encoding="utf-8-sig") as file:
            password = file.readline(65_535).rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise click.UsageError(f"cannot read --password-file {path}: {why}") from None
    if not password:
        raise click.UsageError(f"--password-file {path} has no password in its first line")
    return password


def _tls_context(ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    if key is not None and cert is None:
        raise click.UsageError("--mqtt-key requires --mqtt-cert")
    try:
        context = ssl.create_default_context(cafile=ca)
        if cert is not None:
            context.load_cert_chain(cert, key, password="")
    except OSError as error:
        raise click.UsageError(
            f"--mqtt-ca, --mqtt-cert and --mqtt-key must be unencrypted PEM files: {error}"
        ) from None
    return context


@click.command(
    "mqtt",
    cls=BridgeCommand,
    topic_signs=" =<>",
    epilog="Example:  orderwire bridge mqtt --url mqtt://localhost --in 'plant/**'",
    sections={"MQTT security": "--username --password-file --mqtt-ca --mqtt-cert --mqtt-key"},
)
@click.option(
    "--url", required=True, metavar="mqtt://[USER@]HOST[:PORT]", help="Server; mqtts:// for TLS."
)
@carries_topics
@click.option(
    "--protocol",
    type=click.Choice(list(_PROTOCOLS)),
    default="auto",
    show_default=True,
    help="MQTT version. auto is 5, or 3.1.1 if the server refuses that.",
)
@click.option("--username", metavar="USER", help="MQTT user, if --url has none.")
@click.option(
    "--password-file",
    type=_FILE,
    help=f"File whose first line is the MQTT password. Default: ${PASSWORD_VARIABLE}.",
)
@click.option("--mqtt-ca", type=_FILE, help="CA of the server. Default: the system's CAs.")
@click.option("--mqtt-cert", type=_FILE, help="Client certificate for the server.")
@click.option("--mqtt-key", type=_FILE, help="Private key of --mqtt-cert.")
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
    show_default=True,
    metavar="N",
    help="Messages that the server queues for the bridge, in Mosquitto max_queued_messages. It "
    "determines how far back the gap of an overflow reaches.",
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
    flow: Flow,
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
    secure, host, port, url_user = _parse_url(url)
    username = username or url_user
    password = _read_password(password_file)
    if password_file is not None and username is None:
        raise click.UsageError("--password-file requires a user: give --username or USER@ in --url")
    if not secure and (mqtt_ca or mqtt_cert or mqtt_key):
        raise click.UsageError("--mqtt-ca, --mqtt-cert and --mqtt-key require an mqtts:// URL")
    if origin is not None and len(origin.split()) != 1:
        raise click.UsageError(f"--origin {origin!r} must be one word")
    if retain and not flow.patterns_out:
        raise click.UsageError("--retain has no effect without --out")
    if max_age_ms and not flow.patterns_out:
        raise click.UsageError("--max-age-ms has no effect without --out")
    if mqtt_trust_session and flow.durability != "persistent":
        raise click.UsageError("--mqtt-trust-session has no effect without --durability persistent")
    if username and password and not secure and not is_loopback(host):
        progress("warning: the MQTT password is sent unencrypted; use mqtts://")
    tls = _tls_context(mqtt_ca, mqtt_cert, mqtt_key) if secure else None

    def create() -> MqttAdapter:
        topics_in, topics_out = flow.selections(pattern_of)
        retained = Selection([*map(pattern_of, retain)])
        sessions = None
        client_id = random_client_id()
        if mqtt_client_id or flow.durability == "persistent":
            owner = joining.me or socket.gethostname()
            sessions = Sessions(join_address(host, port), owner, topics_in.patterns, mqtt_client_id)
            client_id = sessions.current.client_id
            click.get_current_context().call_on_close(sessions.close)
        server = Server(
            host=host,
            port=port,
            tls=tls,
            username=username,
            password=password,
            client_id=client_id,
            session_s=SESSION_S if sessions else 0,
        )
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
