"""`orderwire fleet enrol` and `revoke`."""

import os
import secrets
import shlex
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

import click
from confluent_kafka import KafkaException

from orderwire.base.names import is_name, overlap
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.persistence import (
    BRIDGE_RECORD_MIB,
    persistent_from_options,
    spreads_topics,
)
from orderwire.cli.options.server_folder import (
    UP_FILE,
    ServerFolder,
    given_server,
    is_given,
    server_option,
)
from orderwire.cli.shell.help import OWN, SectionedCommand
from orderwire.cli.shell.names import reader_pattern
from orderwire.cli.shell.output import emit, emit_json, progress
from orderwire.cli.topic import Servers, servers_options
from orderwire.net.addresses import split_address
from orderwire.recorder.enrolment.access import FleetError, RobotAccess, own_topics
from orderwire.recorder.enrolment.enrolment_file import Enrolment
from orderwire.records.enrolled import SAMPLES_PREFIX, samples_topic
from orderwire.records.names import ALIASES_TOPIC, kafka_name
from orderwire.records.rights import DENIED, INTERNAL_PREFIX

_PREFIX_CHARACTERS_MAX = 64
"""A shared name holds the prefix twice, and needs space for a pattern."""
_COPIED = ("security.protocol", "ssl.ca.location", "ssl.endpoint.identification.algorithm")
"""The administrator's properties that a robot gets. None is a secret."""
SERVER_START_S = 15.0
"""How long an enrolment waits for a server that may just have been started."""
_CONNECT_POLL_S = 0.2


def _prefix(_context: click.Context, _argument: click.Parameter, text: str) -> str:
    prefix = text.strip("/")
    if not is_name(prefix) or len(kafka_name(prefix)) > _PREFIX_CHARACTERS_MAX:
        raise click.BadParameter(
            f"{text!r}; expected levels such as fleet/r7, without spaces or wildcards, that take "
            f"up to {_PREFIX_CHARACTERS_MAX} characters in a Kafka topic's name"
        )
    return prefix


@click.command(
    epilog="Example:  orderwire fleet enrol fleet/r7 r7.enrolment --server /etc/orderwire",
    cls=SectionedCommand,
    sections={OWN: "--partitions --log-mode --record-mib"},
)
@click.argument("prefix", callback=_prefix)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@spreads_topics
@click.option(
    "--retention-mib",
    type=click.IntRange(1, 1 << 40),
    metavar="N",
    help="Delete its oldest samples beyond this size per partition, even if they are not ingested "
    "yet; ingest with --skip-gaps. Default: the brokers' retention.bytes.",
)
@server_option
@servers_options
@json_option()
def enrol(
    prefix: str,
    file: Path,
    partitions: int | None,
    log_mode: str | None,
    record_mib: int | None,
    retention_mib: int | None,
    servers: Servers,
    as_json: bool,
) -> None:
    """Give a robot a login that can record only the topics below PREFIX.

    Creates its user, ACLs and Kafka topics, with a bridge's defaults. The brokers must be running
    and enforce ACLs. With --server, FILE is an enrolment for `orderwire init robot`. Otherwise it
    is the bridge's --client-config, and the command names the rights that readers need.
    """
    if os.path.lexists(file):
        raise click.UsageError(f"{file} already exists; remove it, or choose another file")
    durability = persistent_from_options(
        "persistent", partitions, log_mode, record_mib, BRIDGE_RECORD_MIB
    )
    login = _login(prefix, servers.more)
    if (server := given_server()) is None:
        content = "".join(f"{key}={value}\n" for key, value in login.items())
    else:
        content = _enrolment(server, servers.bootstrap, login).text()
        _warn_unless_ingested(server, prefix)
        if not is_given("bootstrap"):
            _await_server(server)
    with _access("enrol", prefix, servers) as access:
        access.check_new()
        access.create_topics(durability)
        samples_bytes = None if retention_mib is None else retention_mib << 20
        access.limit_topics(samples_bytes, durability.record_bytes_max)
        was_revoked = access.is_denied()
        _write_private(file, content)
        is_sha_512 = login["sasl.mechanism"] == "SCRAM-SHA-512"
        stored = "SCRAM-SHA-512" if is_sha_512 else "SCRAM-SHA-256"  # also serves PLAIN
        access.create_login(stored, login["sasl.password"])
        was_open = access.allow_recording(login, servers.more.get("sasl.username", ""))
    kafka_topic, status, schemas, _ = own_topics(prefix)
    read = [kafka_topic, status, schemas, *([] if was_open else [ALIASES_TOPIC])]
    if was_open:
        progress(
            "its topics were open to all users, and now have ACLs. It can still use every resource "
            "that has none, even after a revocation, so give the cluster one"
        )
    if server is None:  # its own ingest and console are administrators
        progress(
            f"ingests and consoles need Read on {', '.join(read)}, and DescribeConfigs on the first"
        )
    if was_revoked and server is None:
        progress(
            "on Apache Kafka, a connection of the revoked login that is still open has these "
            "rights too, until connections.max.reauth.ms or a restart of the brokers ends it"
        )
    if as_json:
        kind = "client_config" if server is None else "enrolment"
        names = {"enrolled": prefix, "kafka_topic": kafka_topic, kind: str(file)}
        emit_json({**names, "readers_need": read})
    elif server is not None:
        progress(
            f"enrolled {prefix}; {file} has its password. Move it to the robot, and run there:"
        )
        emit(shlex.join(["orderwire", "init", "robot", "robot", "--enrolment", file.name]))
    else:
        options = "--prefix", prefix, "--kafka-topic", kafka_topic, "--client-config", file.name
        emit(f"enrolled; run its bridge with {shlex.join(options)}")


@click.command(
    epilog="Example:  orderwire fleet revoke fleet/r7 --server /etc/orderwire",
    cls=SectionedCommand,
)
@click.argument("name")
@server_option
@servers_options
@json_option()
def revoke(name: str, servers: Servers, as_json: bool) -> None:
    """Delete a robot's login, and turn its ACLs into deny rules, which stop it at once.

    NAME is an enrolled prefix or any other user. Its records stay. If it has a certificate, also
    run `orderwire certs --revoke`.
    """
    if not name or name in ("*", servers.more.get("sasl.username")):
        raise click.UsageError(f"cannot revoke {name!r}; name one user other than your own")
    with _access("revoke", name, servers) as access, servers.groups() as cluster:
        had_login = access.delete_login(keeps_user=cluster.uses_kraft())
        rules = access.withdraw_rights()
        is_denied = rules is not None and access.is_denied()
        if not (had_login or rules or name in access.sources()):
            raise click.ClickException(
                f"{servers.bootstrap} has no user {name!r}; check the name, unless it is already "
                "revoked"
            )
    if rules is None:
        progress(f"without --authorize, {name!r} could create and change users; review them all")
    elif not is_denied:
        progress(
            f"{name!r} had no ACL. On Apache Kafka, its open connections keep whatever all users "
            "may do, until connections.max.reauth.ms or a restart of the brokers ends them"
        )
    if as_json:
        emit_json({"revoked": name, "had_login": had_login, "acls": rules or 0})
    else:
        emit(f"{name!r}: revoked")


@contextmanager
def _access(action: str, name: str, servers: Servers) -> Iterator[RobotAccess]:
    try:
        with closing(RobotAccess(servers, name)) as access:
            yield access
    except FleetError as error:
        raise click.ClickException(str(error)) from None
    except KafkaException as error:
        reason = error.args[0].str()
        if error.args[0].name() in ("_TIMED_OUT", "_TRANSPORT"):
            reason += "; check the address, and the login in --client-config"
        elif error.args[0].name() == "CLUSTER_AUTHORIZATION_FAILED":
            reason += "; grant this user Alter on the cluster"
        elif error.args[0].name() == DENIED:
            reason += (
                "; grant this user Create, Write and AlterConfigs on the topics with the prefixes "
                f"{INTERNAL_PREFIX!r} and {SAMPLES_PREFIX!r}"
            )
        raise click.ClickException(
            f"cannot {action} {name!r} on {servers.bootstrap}: {reason}"
        ) from None


def _login(user: str, administrator: Mapping[str, str]) -> dict[str, str]:
    mechanism = administrator.get("sasl.mechanism") or administrator.get("sasl.mechanisms")
    if mechanism is None:
        raise click.UsageError(
            "enrolling needs brokers with --users and --authorize; pass an administrator's login "
            "in --client-config"
        )
    return {key: administrator[key] for key in _COPIED if key in administrator} | {
        "sasl.mechanism": mechanism,
        "sasl.username": user,
        "sasl.password": secrets.token_hex(24),
    }


def _enrolment(server: ServerFolder, bootstrap: str, login: Mapping[str, str]) -> Enrolment:
    brokers = bootstrap if is_given("bootstrap") else server.robots_address
    if brokers is None:
        raise click.UsageError(
            f"{server.path / UP_FILE} listens on all interfaces; pass the address by which robots "
            "reach it as --address"
        )
    security = login.get("security.protocol", "").upper(), login["sasl.mechanism"]
    if security != ("SASL_SSL", "SCRAM-SHA-256") or "ssl.ca.location" not in login:
        raise click.UsageError(
            "an enrolment needs an administrator with SASL_SSL, SCRAM-SHA-256 and ssl.ca.location; "
            "otherwise use --address and --client-config in place of --server"
        )
    try:
        ca = Path(login["ssl.ca.location"]).read_text("utf-8", "replace")
    except OSError as error:
        raise click.UsageError(
            f"cannot read {error.filename}: {error.strerror}; correct ssl.ca.location in the "
            "administrator's properties"
        ) from None
    user = login["sasl.username"]
    return Enrolment(
        source=user,
        brokers=brokers,
        kafka_topic=samples_topic(user),
        user=user,
        password=login["sasl.password"],
        ca=ca,
    )


def _warn_unless_ingested(server: ServerFolder, prefix: str) -> None:
    patterns = server.ingested_topics()
    if patterns and not any(overlap(reader_pattern(each), f"{prefix}/**") for each in patterns):
        progress(
            f"warning: the server ingests only {', '.join(patterns)}, so {prefix} gets no tables; "
            f"add '{prefix}/**' to the key topic of its ingest, and restart it"
        )


def _await_server(server: ServerFolder) -> None:
    deadline = time.monotonic() + SERVER_START_S
    while True:
        try:
            socket.create_connection(split_address(server.address), SERVER_START_S).close()
            return
        except OSError as error:
            if time.monotonic() >= deadline:
                start = shlex.join(["orderwire", "up", "--config", str(server.path / UP_FILE)])
                raise click.ClickException(
                    f"the server is not running at {server.address}: {error.strerror or error}; "
                    f"start it with `{start}`, or its service with `systemctl start orderwire@up`"
                ) from None
        time.sleep(_CONNECT_POLL_S)


def _write_private(path: Path, content: str) -> None:
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(content)
    except OSError as error:
        raise click.ClickException(f"cannot write {path}: {error.strerror}") from None
