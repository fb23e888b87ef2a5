"""`orderwire fleet enrol` and `revoke`."""

import os
import secrets
import shlex
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

import click
from confluent_kafka import KafkaException

from orderwire.cli.options.address import address_option
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.persistence import (
    BRIDGE_RECORD_MIB,
    persistent_from_options,
    spreads_topics,
)
from orderwire.cli.shell.help import OWN, SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, progress
from orderwire.cli.topic import Servers
from orderwire.fleet.access import Access, FleetError, own_topics
from orderwire.kernel.names import is_name
from orderwire.persistence.enrolled import SAMPLES_PREFIX
from orderwire.persistence.names import ALIASES_TOPIC, kafka_name
from orderwire.persistence.rights import DENIED, INTERNAL_PREFIX

_PREFIX_CHARACTERS_MAX = 64
"""A shared name holds the prefix twice, and needs space for a pattern."""
_COPIED = ("security.protocol", "ssl.ca.location", "ssl.endpoint.identification.algorithm")
"""The administrator's properties that a robot gets. None is a secret."""


def _prefix(_context: click.Context, _argument: click.Parameter, text: str) -> str:
    prefix = text.strip("/")
    if not is_name(prefix) or len(kafka_name(prefix)) > _PREFIX_CHARACTERS_MAX:
        raise click.BadParameter(
            f"{text!r}; expected levels such as fleet/r7, without spaces or wildcards, that take "
            f"up to {_PREFIX_CHARACTERS_MAX} characters in a Kafka topic's name"
        )
    return prefix


@click.command(
    epilog="Example:  orderwire fleet enrol fleet/r7 r7.properties "
    "--client-config admin.properties",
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
@address_option("--bootstrap", default="127.0.0.1:9092", show_default=True)
@CLIENT_CONFIG
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def enrol(
    prefix: str,
    file: Path,
    partitions: int | None,
    log_mode: str | None,
    record_mib: int | None,
    retention_mib: int | None,
    bootstrap: str,
    client_config: dict[str, str],
    as_json: bool,
) -> None:
    """Give a robot a login that can record only the topics below PREFIX.

    Creates its user, ACLs and Kafka topics, with a bridge's defaults, and writes its
    --client-config to FILE. The brokers must enforce ACLs. It names the rights that readers need.
    """
    if os.path.lexists(file):
        raise click.UsageError(f"{file} already exists; remove it, or choose another file")
    durability = persistent_from_options(
        "persistent", partitions, log_mode, record_mib, BRIDGE_RECORD_MIB
    )
    login = _login(prefix, client_config)
    with _access("enrol", prefix, Servers(bootstrap, client_config)) as access:
        access.check_new()
        access.create_topics(durability)
        samples_bytes = None if retention_mib is None else retention_mib << 20
        access.limit_topics(samples_bytes, durability.record_bytes_max)
        was_revoked = access.is_denied()
        _write_private(file, login)
        is_sha_512 = login["sasl.mechanism"] == "SCRAM-SHA-512"
        stored = "SCRAM-SHA-512" if is_sha_512 else "SCRAM-SHA-256"  # also serves PLAIN
        access.create_login(stored, login["sasl.password"])
        was_open = access.allow_recording(login, client_config.get("sasl.username", ""))
    kafka_topic, status, schemas, _ = own_topics(prefix)
    read = [kafka_topic, status, schemas, *([] if was_open else [ALIASES_TOPIC])]
    if was_open:
        progress(
            "its topics were open to all users, and now have ACLs. It can still use every resource "
            "that has none, even after a revocation, so give the cluster one"
        )
    progress(
        f"ingests and consoles need Read on {', '.join(read)}, and DescribeConfigs on the first"
    )
    if was_revoked:
        progress(
            "on Apache Kafka, a connection of the revoked login that is still open has these "
            "rights too, until connections.max.reauth.ms or a restart of the brokers ends it"
        )
    if as_json:
        names = {"enrolled": prefix, "kafka_topic": kafka_topic, "client_config": str(file)}
        emit_json({**names, "readers_need": read})
    else:
        options = "--prefix", prefix, "--kafka-topic", kafka_topic, "--client-config", file.name
        emit(f"enrolled; run its bridge with {shlex.join(options)}")


@click.command(
    epilog="Example:  orderwire fleet revoke fleet/r7 --client-config admin.properties",
    cls=SectionedCommand,
)
@click.argument("name")
@address_option("--bootstrap", default="127.0.0.1:9092", show_default=True)
@CLIENT_CONFIG
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def revoke(name: str, bootstrap: str, client_config: dict[str, str], as_json: bool) -> None:
    """Delete a robot's login, and turn its ACLs into deny rules, which stop it at once.

    NAME is an enrolled prefix or any other user. Its records stay. If it has a certificate, also
    run `orderwire certs --revoke`.
    """
    if not name or name in ("*", client_config.get("sasl.username")):
        raise click.UsageError(f"cannot revoke {name!r}; name one user other than your own")
    servers = Servers(bootstrap, client_config)
    with _access("revoke", name, servers) as access, servers.groups() as cluster:
        had_login = access.delete_login(keeps_user=cluster.uses_kraft())
        rules = access.withdraw_rights()
        is_denied = rules is not None and access.is_denied()
        if not (had_login or rules or name in access.sources()):
            raise click.ClickException(
                f"{bootstrap} has no user {name!r}; check the name, unless it is already revoked"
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
def _access(action: str, name: str, servers: Servers) -> Iterator[Access]:
    try:
        with closing(Access(servers, name)) as access:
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


def _write_private(path: Path, properties: Mapping[str, str]) -> None:
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "w", encoding="utf-8") as file:
            file.writelines(f"{key}={value}\n" for key, value in properties.items())
    except OSError as error:
        raise click.ClickException(f"cannot write {path}: {error.strerror}") from None
