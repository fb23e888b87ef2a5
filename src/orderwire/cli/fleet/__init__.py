"""`orderwire fleet`: enrol and revoke robots, and remove entries from the Fleet page."""

import importlib
from contextlib import closing
from typing import Any

import click
from confluent_kafka import KafkaException

from orderwire.cli.fleet.enrolment import enrol, revoke
from orderwire.cli.fleet.fetch import fetch
from orderwire.cli.fleet.restored import restored
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.server_folder import server_option
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json
from orderwire.cli.topic import REQUEST_SECONDS, Servers, servers_options
from orderwire.recorder.enrolment.access import append_record, create_topic
from orderwire.records.ingest_groups import GROUP_PREFIX
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.retired import RETIRED_CONFIG, RETIRED_TOPIC, RETIRED_VALUE
from orderwire.records.status.topics import source_of
from orderwire.records.stopped_brokers import list_topics

_admin: Any = importlib.import_module("confluent_kafka.admin")


@click.group(commands=[enrol, fetch, revoke, restored])
def command() -> None:
    """Enrol, revoke and retire robots, and fetch their kept topics.

    Example:  orderwire fleet retire fleet/r7
    """


@command.command(epilog="Example:  orderwire fleet retire fleet/r7", cls=SectionedCommand)
@click.argument("name")
@click.option("--ingest", "is_ingest", is_flag=True, help="NAME is an ingest, not a source.")
@server_option
@servers_options
@json_option()
def retire(name: str, is_ingest: bool, servers: Servers, as_json: bool) -> None:
    """Remove a source or an ingest that is no longer in use, until it reports again.

    NAME is as on the Fleet page. No message, status record or table is deleted.
    """
    try:
        if is_ingest:
            _retire_ingest(servers, name)
        else:
            _retire_source(servers, name)
    except KafkaException as error:
        message = f"cannot retire {name!r} on {servers.bootstrap}: {error.args[0].str()}"
        raise click.ClickException(message) from None
    if as_json:
        emit_json({"retired": name})
    else:
        emit(f"{name!r}: retired")


def _unknown(servers: Servers, kind: str, name: str) -> click.ClickException:
    return click.ClickException(
        f"{servers.bootstrap} knows no {kind} {name!r}; the console's Fleet page lists the names"
    )


def _retire_ingest(servers: Servers, name: str) -> None:
    with servers.groups() as groups:
        if not all(groups.delete([GROUP_PREFIX + name]).complete().values()):
            raise _unknown(servers, "ingest", name)


def _retire_source(servers: Servers, name: str) -> None:
    admin = servers.client(_admin.AdminClient)
    topics = list_topics(admin, REQUEST_SECONDS).topics
    if name not in map(source_of, topics) and name not in _source_names(servers):
        raise _unknown(servers, "source", name)
    if RETIRED_TOPIC not in topics:
        create_topic(admin, RETIRED_TOPIC, RETIRED_CONFIG)
    append_record(servers, RETIRED_TOPIC, name, RETIRED_VALUE)


def _source_names(servers: Servers) -> set[str]:
    with closing(servers.client(StatusFollower)) as follower:
        follower.read(REQUEST_SECONDS)
        return {source.name for source in follower.fold.sources()}
