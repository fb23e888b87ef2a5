"""`orderwire replay`: write a recorded file to its topics again."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, MessageTooLargeError, OrderwireError
from orderwire.base.patterns import Pattern
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.mcap_files import LastValueKeys, topic_name, topic_of
from orderwire.cli.shell.names import WILDCARDS_HELP, reader_pattern
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit_json, escape_controls, progress
from orderwire.cli.shell.pubsub import joined, wait_for_readers
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.causal.core.catalog import algorithm
from orderwire.messaging.qos import Order
from orderwire.messaging.recording import Recording
from orderwire.messaging.routing.order_keys import order_name
from orderwire.net.waiting import first_of
from orderwire.participant import Participant, Topic, TransientLocal, Writer
from orderwire.records.bags.files import HEAD_BYTES, is_bag_content, is_bag_name
from orderwire.records.bags.layout import BagChannel
from orderwire.records.bags.playback import McapBag, RosBag, open_bag
from orderwire.records.records import TYPE_HASH_HEADER, TYPE_VERIFIED
from orderwire.records.schemas.verification import definition_hash

_HINT = "; select topics with --topic, or skip the wait with --wait-readers 0"
_SKIPPED = "skipped {} messages of {!r}: {}"
SOURCE_WRITERS_MAX = 1_024
"""Further sources of `TransientLocal` topics share a writer, and therefore their last values."""


class ReplayRow(NamedTuple):
    """The fields of a sample that are replayed."""

    topic: str
    stamp_ns: int
    data: bytes
    lifetime_ns: int | None
    """The per-message lifetime, if the sample had one."""
    key: bytes | None = None
    headers: list[tuple[str, bytes]] | Mapping[str, bytes] | None = None
    order: str | None = None
    """A key of `Recording.orders`."""


def rows_of(recording: Recording, sources: tuple[str, ...]) -> Iterator[ReplayRow]:
    """Yield the rows to replay in recorded order, from these sources or, if empty, from all."""
    for batch in recording.table.to_batches():
        for row in batch.to_pylist():
            if row["replayed"]:  # history is paced as it was received, however old it is
                row["stamp_ns"] = row["delivered_ns"]
            if not sources or row["source"] in sources:
                yield ReplayRow(*(row[name] for name in ReplayRow._fields))


def _longest_own_lifetime_ns(order: Order) -> int:
    return (
        order.lifetime_ns if order.lifetime_ns and algorithm(order.algorithm).own_lifetimes else 0
    )


def _pattern(text: str, recorded_topics: set[str]) -> Pattern:
    """Parse a pattern that selects topics to replay.

    A recorded topic's name selects only that topic, even if it looks like an MQTT filter.
    """
    return Pattern(text if text in recorded_topics else reader_pattern(text))


async def write_again(
    participant: Participant,
    recording: Recording,
    order: Order | None,
    sources: tuple[str, ...],
    speed: float,
    wait_readers: int,
    patterns: tuple[str, ...] = (),
) -> None:
    """Write all rows, paced by their timestamps and sped up by `speed`. 0 disables pacing.

    Per-message lifetimes that the order does not support are ignored, with a warning. Without
    `order`, each row keeps its recorded one.
    """
    names = list(dict.fromkeys((row.topic, row.order) for row in rows_of(recording, sources)))
    if patterns:
        recorded_topics = {topic for topic, _ in names}
        wanted = [_pattern(text, recorded_topics) for text in patterns]
        names = [name for name in names if any(each.matches(name[0]) for each in wanted)]
        if not names:
            raise click.UsageError(f"no recorded topic matches --topic {', '.join(patterns)}")
    orders = {text: order or recorded for text, recorded in recording.orders.items()}
    writers = {(name, text): participant.writer(Topic(name, orders[text])) for name, text in names}
    await wait_for_readers(writers.values(), wait_readers, _HINT)
    longest_ns = {text: _longest_own_lifetime_ns(each) for text, each in orders.items()}

    def rows() -> Iterator[ReplayRow]:
        return (row for row in rows_of(recording, sources) if (row.topic, row.order) in writers)

    left_out = sum((row.lifetime_ns or 0) > longest_ns[row.order] for row in rows())
    if left_out:
        order = order or recording.order
        progress(
            f"ignoring the per-message lifetimes of {left_out} samples: "
            f"{order_name(order.key)} does not support them"
        )
    await _play(participant, ((writers[row.topic, row.order], row) for row in rows()), speed)


async def write_bag(
    participant: Participant,
    bag: McapBag | RosBag,
    order: Order | None,
    sources: tuple[str, ...],
    speed: float,
    wait_readers: int,
    patterns: tuple[str, ...],
) -> None:
    """Like `write_again`, paced by the log times. Adds what it has to skip to `bag.damage`."""
    recorded_topics = {topic_name(channel.topic) for channel in bag.counts}
    wanted = [_pattern(text.removeprefix("/"), recorded_topics) for text in patterns or ("**",)]
    channels = [c for c in bag.counts if any(each.matches(topic_name(c.topic)) for each in wanted)]
    if patterns and not channels:
        raise click.UsageError(f"no recorded topic matches --topic {', '.join(patterns)}")
    if sources:
        used = {each.channel for each in bag.messages() if each.details.source in sources}
        if not (channels := [each for each in channels if each in used]):
            raise click.UsageError(f"no recorded sample is from --source {', '.join(sources)}")
    writers = _open_writers(participant, bag, channels, order)
    await wait_for_readers(dict.fromkeys(writers.values()), wait_readers, _HINT)
    refused = Counter[str]()
    reasons = dict[str, str]()

    def refuse(row: ReplayRow, error: Exception) -> None:
        refused[row.topic] += 1
        reasons[row.topic] = str(error)

    try:
        await _play(participant, _bag_rows(participant, bag, writers, sources), speed, refuse)
    finally:
        for topic, count in refused.items():
            bag.damage[_SKIPPED.format(count, topic, reasons[topic])] = None


def _open_writers(
    participant: Participant, bag: McapBag, channels: list[BagChannel], order: Order | None
) -> dict[BagChannel, Writer]:
    """Open a writer for each channel of a bag.

    Channels that cannot be published are skipped, unless that is all of them.
    """
    shared: dict[Topic, Writer] = {}
    writers = {}
    for channel in channels:
        try:
            if (topic := topic_of(channel, order)) not in shared:
                shared[topic] = participant.writer(topic)
            writers[channel] = shared[topic]
        except OrderwireError as error:
            if not writers and channel is channels[-1]:
                raise
            bag.damage[_SKIPPED.format(bag.counts[channel], channel.topic, error)] = None
    return writers


def _bag_rows(
    participant: Participant,
    bag: McapBag,
    writers: Mapping[BagChannel, Writer],
    sources: tuple[str, ...],
) -> Iterator[tuple[Writer, ReplayRow]]:
    """Yield each message of a bag that is to be replayed, with its writer.

    Each recorded source of a `TransientLocal` topic gets a writer, to keep its last values.
    """
    keys = LastValueKeys()
    by_source = dict[Writer, dict[str | None, Writer]]()
    type_headers = {channel: _type_header(channel) for channel in writers}
    added = 0
    for channel, log_ns, data, more in bag.messages():
        if (writer := writers.get(channel)) is None or (sources and more.source not in sources):
            continue
        key = more.key
        if isinstance(writer.topic.durability, TransientLocal):
            key = keys.key(channel, data) if key is None else key
            known = by_source.setdefault(writer, {more.source: writer})
            if more.source not in known and added < SOURCE_WRITERS_MAX:
                known[more.source] = participant.writer(writer.topic)
                added += 1
            writer = known.get(more.source, writer)
        headers = more.headers or type_headers[channel]
        yield writer, ReplayRow(channel.topic, log_ns, data, more.lifetime_ns, key, headers)


def _type_header(channel: BagChannel) -> dict[str, bytes] | None:
    """Pass a ROS 2 bag's type hash on as a bridge does."""
    if not (channel.schema and channel.type_hash):
        return None
    with suppress(ModuleNotFoundError):
        if definition_hash(channel.schema) == channel.type_hash:
            return {TYPE_HASH_HEADER: TYPE_VERIFIED}
    return {TYPE_HASH_HEADER: channel.type_hash.encode()}


async def _play(
    participant: Participant,
    rows: Iterable[tuple[Writer, ReplayRow]],
    speed: float,
    refuse: Callable[[ReplayRow, Exception], None] | None = None,
) -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    first: int | None = None
    for written, (writer, row) in enumerate(rows):
        first = row.stamp_ns if first is None else first
        if speed:
            due = started + (row.stamp_ns - first) / NS_PER_S / speed
            if due > loop.time():
                await asyncio.sleep(due - loop.time())
        own_ms = None
        if row.lifetime_ns and row.lifetime_ns <= _longest_own_lifetime_ns(writer.topic.order):
            own_ms = row.lifetime_ns / NS_PER_MS
        headers = dict(row.headers) if row.headers else None
        try:
            writer.write(row.data, lifetime_ms=own_ms, key=row.key, headers=headers)
        except MessageTooLargeError as error:
            if refuse is None:
                raise
            refuse(row, error)
        await writer.drain()
        if written % 64 == 63:
            await asyncio.sleep(0)
    await participant.flush(timeout_s=30)


def _is_bag(path: Path) -> bool:
    if path.is_dir() or is_bag_name(path.name):
        return True
    with path.open("rb") as file:
        return is_bag_content(file.read(HEAD_BYTES))


@click.command(epilog="Example: orderwire replay talk.mcap --speed 2", cls=SectionedCommand)
@joins_group(None)
@click.argument("file", type=click.Path(exists=True))
@click.option(
    "--speed",
    default=1.0,
    help="Playback speed: 1 keeps the recorded timing, 2 is twice as fast, 0 is unpaced.",
)
@click.option(
    "--source",
    "sources",
    multiple=True,
    help="Replay only samples written by this member. Repeatable.",
)
@click.option(
    "--topic",
    "patterns",
    multiple=True,
    metavar="PATTERN",
    help=f"Replay only these topics ({WILDCARDS_HELP}). Repeatable.",
)
@click.option(
    "--wait-readers",
    type=click.IntRange(min=0),
    default=1,
    help="Wait for this many readers on each topic before publishing. 0 does not wait.",
)
@json_option("Print the summary as a JSON object.")
def command(
    joining: Joining,
    file: str,
    speed: float,
    sources: tuple[str, ...],
    wait_readers: int,
    as_json: bool,
    patterns: tuple[str, ...] = (),
) -> None:
    """Publish the samples recorded in FILE to their topics.

    FILE is a recording, any MCAP file, a ROS 1 bag, or a ROS 2 bag's folder. This participant is
    the source of all replayed samples. They use the recording's ordering guarantee, or FIFO if it
    has none, unless --order is given. Exits with status 1 if messages are corrupt or missing, or
    cannot be published.
    """
    if speed < 0:
        raise click.UsageError(f"--speed {speed} is negative: 1 keeps the timing, 0 ignores it")
    if joining.order_name is None and (joining.lifetime_ms is not None or joining.domain):
        raise click.UsageError("--lifetime-ms and --domain have no effect without --order")

    async def work(stop: asyncio.Event) -> int:
        order = None if joining.order_name is None else joining.order()
        options = order, sources, speed, wait_readers, patterns
        recording = open_bag(path) if _is_bag(path := Path(file)) else Recording(file)
        async with joined(joining.participant(), stop) as participant:
            if isinstance(recording, Recording):
                orders = [order] if order else recording.orders.values()
                keys = ", ".join(order_name(each.key) for each in orders)
                progress(f"replaying a recording of {recording.table.num_rows} samples as {keys}")
                writing = write_again(participant, recording, *options)
            else:
                for notice in recording.notices:
                    progress(f"warning: {notice}")
                progress(f"replaying a recording of {sum(recording.counts.values())} samples")
                writing = write_bag(participant, recording, *options)
            await first_of(writing, stop.wait())
            counters = participant.counters
        if as_json:
            emit_json({"file": file, "counters": msgspec.structs.asdict(counters)})
        else:
            progress(f"{counters.written} written, {counters.unread} not sent (no readers)")
        if stop.is_set() and not counters.written:
            raise InterruptedError("interrupted before any sample was sent")
        damage = () if isinstance(recording, Recording) else recording.damage
        for problem in damage:
            progress(f"error: {escape_controls(problem)}")
        return EXIT_FAILED if damage else EXIT_GOOD

    run_until_stopped(work)
