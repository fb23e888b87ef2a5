"""`orderwire pub`: publish arguments or lines, with the readers' quality of service."""

import asyncio
import os
from pathlib import Path

import click

from orderwire.base.names import topic_name
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.persistence import (
    persistent_from_options,
    require_persistent,
    spools,
    spreads_topics,
)
from orderwire.cli.participant import INPUT_FORMAT, publish_lines, stdin_lines
from orderwire.cli.shell.decoding import schema_from_options
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.names import bridged_name
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit_json, progress
from orderwire.cli.shell.pubsub import SILENT_WAIT_S, either_name, joined
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.control import PERSISTENT, TRANSIENT_LOCAL, VOLATILE
from orderwire.messaging.routing.order_keys import order_from_key
from orderwire.messaging.subscriptions import ANY_DOMAIN, REQUESTS
from orderwire.net.waiting import first_of
from orderwire.participant import Fifo, Order, Participant, SelectiveTotal, Topic, Writer
from orderwire.records.durability import Persistent, TransientLocal, Volatile
from orderwire.records.schemas import Schema

_RANKS = {"volatile": VOLATILE, "transient-local": TRANSIENT_LOCAL, "persistent": PERSISTENT}


def _known_readers(participant: Participant, topic: str) -> list[tuple[str, int]]:
    """Return each reader's order key and durability. A `sub` counts once, with `ANY_DOMAIN`."""
    known = participant.matching.subscribers(topic)
    adopting = participant.matching.adopters(topic)
    return [(ANY_DOMAIN, VOLATILE)] * len(adopting) + [
        (each.domain, each.durability)
        for member, each in known
        if member not in adopting and each.domain != REQUESTS.key
    ]


async def _open_writers(
    participant: Participant,
    topic: str,
    order: Order | None,
    rank: int | None,
    depth: int,
    persistent: Persistent,
    required: int,
    timeout_s: float,
    schema: Schema | None = None,
    alternative: str | None = None,
) -> list[Writer]:
    """Return a matched writer per order that readers request. Raises TimeoutError.

    The `alternative` name is used if only it has readers.
    """
    matching = participant.matching

    def readers(name: str) -> list[tuple[str, int]]:
        return [
            (key, requested)
            for key, requested in _known_readers(participant, name)
            if (order is None or key in (order.key, ANY_DOMAIN))
            and (rank is None or requested <= rank)
        ]

    notice = asyncio.get_running_loop().call_later(
        SILENT_WAIT_S, progress, f"waiting up to {timeout_s:g} s for readers of {topic}"
    )
    names = [topic] if alternative is None else [topic, alternative]
    await matching.wait_until(lambda: any(len(readers(n)) >= required for n in names), timeout_s)
    notice.cancel()
    if alternative and required and not readers(topic) and readers(alternative):
        progress(f"using the topic {(topic := alternative)} instead, which has readers")
    found = readers(topic)
    for key, requested in sorted(set(_known_readers(participant, topic)) - set(found)):
        if not requested == rank == PERSISTENT:  # the log serves readers of any order
            progress(f"warning: skipping a reader that requests {key!r}, {[*_RANKS][requested]}")
    keys = sorted({key for key, _ in found} - {ANY_DOMAIN})
    offered = max((each for _, each in found), default=VOLATILE) if rank is None else rank
    if len(keys) > 1:
        if offered == PERSISTENT:  # each writer would append the message
            raise click.UsageError(f"readers request different orders {keys}; choose with --order")
        progress(f"readers request {len(keys)} different orders; publishing once in each")
    orders = [order] if order else [*map(order_from_key, keys)] or [Fifo()]
    # A total-order message may reach the whole group, so adopting readers get that one.
    orders.sort(key=lambda each: not isinstance(each, SelectiveTotal))
    matching.adopted_domain = orders[0].key
    durability = (Volatile(), TransientLocal(depth), persistent)[offered]
    writers = [
        participant.writer(Topic(topic, each, durability=durability, schema=schema))
        for each in orders
    ]
    for writer in writers:
        served = writer.topic.order.key, ANY_DOMAIN if writer is writers[0] else None
        if count := sum(key in served for key, _ in found):
            try:
                await writer.wait_matched(count, timeout_s)
            except TimeoutError as error:
                progress(f"warning: {error}")
    if (matched := min(len(found), sum(writer.matched for writer in writers))) < required:
        raise TimeoutError(
            f"{topic!r} has {matched} of {required} readers after {timeout_s:g} s, so nothing was "
            "sent; start `orderwire sub` first, or use --durability persistent"
        )
    return writers


@click.command(cls=SectionedCommand, epilog="Example:  orderwire pub chat/room hello")
@click.argument("topic")
@click.argument("messages", metavar="[MESSAGE]...", nargs=-1)
@click.option("--key", help="Key of the messages.")
@click.option("--header", "-H", multiple=True, metavar="KEY=VALUE", help="Header. Repeatable.")
@click.option(
    "--durability",
    type=click.Choice(list(_RANKS)),
    help="persistent also appends to the brokers; transient-local serves late readers until "
    "Ctrl-C. Default: what the readers request.",
)
@click.option(
    "--depth",
    type=click.IntRange(1),
    help="Samples that transient-local keeps per key. Default: 1.",
)
@spreads_topics
@spools("none")
@click.option(
    "--type",
    "type_name",
    metavar="NAME",
    help="Encode each JSON message as this ROS 2 type (std_msgs/msg/String) or Protobuf message.",
)
@click.option(
    "--schema",
    "schema_paths",
    multiple=True,
    type=click.Path(exists=True, path_type=Path),
    help="Definitions for --type: .msg or .idl files or folders (repeatable), or a Protobuf "
    "descriptor set. Or a JSON Schema (.json).",
)
@INPUT_FORMAT
@click.option(
    "--wait-readers",
    type=click.IntRange(0),
    help="Readers to wait for. Default: 1, or 0 with a --durability that keeps messages.",
)
@click.option(
    "--timeout",
    "timeout_s",
    default=10.0,
    type=click.FloatRange(0, min_open=True),
    help="Seconds to wait for readers.",
)
@json_option("Print the counters as a JSON object.")
@joins_group(None)
def command(
    joining: Joining,
    topic: str,
    messages: tuple[str, ...],
    key: str | None,
    header: tuple[str, ...],
    durability: str | None,
    depth: int | None,
    input_format: str,
    wait_readers: int | None,
    timeout_s: float,
    as_json: bool,
    type_name: str | None = None,
    schema_paths: tuple[Path, ...] = (),
    partitions: int | None = None,
    log_mode: str | None = None,
    record_mib: int | None = None,
) -> None:
    """Publish each MESSAGE, or else each line of standard input, to TOPIC.

    Without --order it uses the readers' order, or FIFO if they accept any. Exits with status 1 if a
    message had no reader or was dropped, unless it is stored. With --spool, messages that the log
    cannot take now stay there for the next run.
    """
    headers = {name: os.fsencode(value) for name, value in pairs(header, "--header").items()}
    rank = None if durability is None else _RANKS[durability]
    if depth is not None and rank != TRANSIENT_LOCAL:
        raise click.UsageError("--depth has no effect without --durability transient-local")
    persistent = persistent_from_options(durability, partitions, log_mode, record_mib)
    require_persistent(durability, spool=joining.spool)
    if joining.spool_mib and joining.spool is None:
        raise click.UsageError("--spool-mib has no effect without --spool")
    if joining.spool_sync_ms and joining.spool is None:
        raise click.UsageError("--spool-sync-ms has no effect without --spool")
    required = int(not rank) if wait_readers is None else wait_readers
    schema = schema_from_options(type_name, schema_paths)
    in_mqtt = topic_name(topic) if topic.startswith("/") else None
    topic = bridged_name(topic)

    async def publish(participant: Participant, order: Order | None, done: asyncio.Event) -> None:
        name = await either_name(participant, topic)
        await participant.connect_to_readers(name, in_mqtt or name)
        writers = await _open_writers(
            participant,
            name,
            order,
            rank,
            depth or 1,
            persistent,
            required,
            timeout_s,
            schema,
            in_mqtt,
        )
        lines: asyncio.Queue[bytes | None] = asyncio.Queue()
        for line in (*map(os.fsencode, messages), None):
            lines.put_nowait(line)
        await publish_lines(
            writers,
            lines if messages else stdin_lines(asyncio.get_running_loop()),
            origin="the arguments" if messages else "standard input",
            input_format=input_format,
            key=None if key is None else os.fsencode(key),
            headers=headers,
        )
        done.set()
        if (spooling := participant._persistent.spool) is not None:
            await spooling.finish()

    async def work(stop: asyncio.Event) -> int:
        order, done = joining.chosen_order(), asyncio.Event()
        Topic(topic, Fifo(), schema=schema)  # rejects an invalid name before joining
        async with joined(joining.participant(), stop) as participant:
            await first_of(publish(participant, order, done), stop.wait())
            if not done.is_set():
                raise InterruptedError("interrupted before the end of the input")
            if rank == TRANSIENT_LOCAL:
                progress("serving late readers; press Ctrl-C to stop")
                await first_of(participant.lost(), stop.wait())
        counters = participant.counters
        if as_json:
            emit_json({"counters": counters})
        if rank or not (counters.unread or counters.unsent or counters.unconfirmed):
            return EXIT_GOOD
        progress(
            f"error: {counters.unread} messages had no reader, {counters.unsent} were dropped and "
            f"{counters.unconfirmed} were not acknowledged"
        )
        return EXIT_FAILED

    run_until_stopped(work)
