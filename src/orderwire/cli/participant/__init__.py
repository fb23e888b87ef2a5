"""`orderwire participant`: join a group from the shell."""

import asyncio
import base64
import codecs
import contextlib
import os
import sys
import threading
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from typing import Any

import click
import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, MessageTooLargeError, OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.base.text import is_utf8
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.decoding import DisplayDecoder
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.names import WILDCARDS_HELP, reader_pattern
from orderwire.cli.shell.output import EXIT_GOOD, emit_json, escape_controls, progress
from orderwire.cli.shell.pubsub import joined, report_incompatible, wait_for_readers
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.persistent.spool_writer import SpoolWriter
from orderwire.messaging.subscriber.commands import subscribe
from orderwire.net.waiting import first_of
from orderwire.participant import Sample, Topic, Writer
from orderwire.records.durability import Volatile
from orderwire.records.schemas import json_text

LINES_WAITING_MAX = 1_000
"""Lines read from standard input and not written yet."""

PIECE_BYTES = 64 << 10
FLUSH_S = 30

BURST_LINES = 256
"""With a lifetime, piped input waits for acknowledgements after this many lines."""

INPUT_FORMAT = click.option(
    "--input-format",
    type=click.Choice(["lines", "json"]),
    default="lines",
    help='With json, each line is {"data": TEXT} or {"data_base64": BYTES}, as --json prints.',
)


class _JsonLine(msgspec.Struct):
    """The fields of `--json` output that `--input-format json` uses."""

    data: str | None = None
    data_base64: bytes | None = None
    key: str | None = None
    key_base64: bytes | None = None
    headers: dict[str, str] = {}
    headers_base64: dict[str, bytes] = {}
    counters: dict[str, int] | None = None


def _json_payload(line: _JsonLine) -> bytes | None:
    """Return the payload, or None for the final counters."""
    match line:
        case _JsonLine(data=str(text), data_base64=None):
            return text.encode()
        case _JsonLine(data=None, data_base64=bytes(data)):
            return data
        case _JsonLine(data=None, counters=dict()):
            return None
    raise ValueError('expected either "data" or "data_base64"')


def sample_json(sample: Sample) -> dict[str, Any]:
    """Return a sample as a JSON object. A payload that is not text is encoded in base64."""
    fields: dict[str, Any] = {
        "topic": sample.topic,
        "source": sample.source,
        "number": sample.number,
        "stamp_ns": sample.stamp,
        "delay_ms": round(sample.delay_ms, 3),
        "held_ms": round(sample.held_ms, 3),
        "dropped_before": sample.dropped_before,
    }
    if sample.lifetime_ns is not None:
        fields["lifetime_ms"] = sample.lifetime_ns / NS_PER_MS
    if sample.replayed:
        fields["replayed"] = True
    if sample.schema is not None:
        fields["schema"] = {"name": sample.schema.name, "encoding": sample.schema.encoding}
    for name, value in sample.headers.items():
        field, text = _json_field("headers", value)
        fields.setdefault(field, {})[name] = text
    parts = ("key", sample.key), ("data", sample.data)
    return fields | dict(_json_field(name, value) for name, value in parts if value is not None)


def _json_field(name: str, value: bytes) -> tuple[str, str]:
    try:
        return name, value.decode()
    except UnicodeDecodeError:
        return f"{name}_base64", base64.b64encode(value).decode()


class SamplePrinter:
    """A callback that prints samples, and sets `stop` after `count` or when the output closes."""

    def __init__(
        self, stop: asyncio.Event, count: int | None, *, as_json: bool, raw: bool = False
    ) -> None:
        self.printed = 0
        self._stop = stop
        self._count = count
        self._as_json = as_json
        self._raw = raw
        self._terminal = sys.stdout.isatty()
        self._decoder = DisplayDecoder()

    def __call__(self, sample: Sample) -> None:
        """Print one sample."""
        if self.printed == self._count:
            return
        with _stop_on_closed_output(self._stop):
            if self._as_json:
                emit_json(sample_json(sample) | self._decoded(sample))
            elif self._raw and not self._terminal:
                click.echo(sample.data)
            else:
                text = self._text(sample)
                click.echo(escape_controls(text) if self._terminal else text)
            self.printed += 1
        if self.printed == self._count:
            self._stop.set()

    def _decoded(self, sample: Sample) -> dict[str, Any]:
        return {} if sample.schema is None else self._decoder.fields(sample.schema, sample.data)

    def _text(self, sample: Sample) -> str:
        text: str = sample.data.decode(errors="replace")
        if self._raw:
            return text
        if sample.schema and sample.schema.encoding != "json" and (found := self._decoded(sample)):
            text = json_text(found["value"])
        age = "replayed" if sample.replayed else f"+{sample.delay_ms:.1f} ms"
        labels = "".join(
            f" {name}={value.decode(errors='replace')}"
            for name, value in (("key", sample.key), *sample.headers.items())
            if value is not None
        )
        return f"{sample.topic} {sample.source}{labels} {age}: {text}"


def stdin_lines(loop: asyncio.AbstractEventLoop) -> "asyncio.Queue[bytes | None]":
    """Return a bounded queue of the lines of standard input, with None at its end.

    A daemon thread reads the input, so that an idle terminal cannot delay the exit. It reads the
    file descriptor, because the interpreter aborts if it exits while a thread holds `sys.stdin`.
    """
    descriptor = sys.stdin.fileno()
    lines: asyncio.Queue[bytes | None] = asyncio.Queue(LINES_WAITING_MAX)

    async def enqueue(batch: list[bytes | None]) -> None:
        for line in batch:
            await lines.put(line)

    def put(batch: list[bytes | None]) -> None:
        putting = enqueue(batch)
        try:
            asyncio.run_coroutine_threadsafe(putting, loop).result()
        except RuntimeError:
            putting.close()
            raise

    def read() -> None:
        rest = b""
        try:
            while piece := os.read(descriptor, PIECE_BYTES):
                *whole, rest = (rest + piece).split(b"\n")
                put([line.removesuffix(b"\r") for line in whole])
            put([rest.removesuffix(b"\r"), None] if rest else [None])
        except (RuntimeError, CancelledError):
            pass  # the loop has ended before the input

    threading.Thread(target=read, name="stdin", daemon=True).start()
    return lines


async def write_lines(
    writer: Writer, wait_readers: int, lifetime_ms: float | None, input_format: str = "lines"
) -> None:
    """Write standard input, one message per line."""
    await wait_for_readers([writer], wait_readers)
    lines = stdin_lines(asyncio.get_running_loop())
    await publish_lines([writer], lines, lifetime_ms=lifetime_ms, input_format=input_format)


async def publish_lines(
    writers: Sequence[Writer],
    lines: "asyncio.Queue[bytes | None]",
    *,
    input_format: str,
    origin: str = "standard input",
    lifetime_ms: float | None = None,
    key: bytes | None = None,
    headers: Mapping[str, bytes] | None = None,
) -> None:
    """Write each line with every writer, then flush. A JSON line overrides `key` and `headers`."""

    def write(line: bytes) -> None:
        data: bytes | None = line
        own_key: bytes | str | None = key
        own_headers: dict[str, bytes | str] = {**(headers or {})}
        if input_format == "json":
            if not line.strip():
                return
            fields = msgspec.json.decode(line, type=_JsonLine)
            data = _json_payload(fields)
            own_key = next((k for k in (fields.key, fields.key_base64) if k is not None), key)
            own_headers |= {**fields.headers, **fields.headers_base64}
        elif (schema := writers[0].topic.schema) is not None:
            data = schema.encode(msgspec.json.decode(line)) if line.strip() else None
        if data is None:
            return
        for writer in writers:
            sent = writer.write(
                data, lifetime_ms=lifetime_ms, key=own_key, headers=own_headers or None
            )
            if sent is None and isinstance(writer.topic.durability, Volatile):
                progress(f"no readers for {writer.topic.name}: {data[:60]!r} was not sent")

    async def flush() -> None:
        try:
            for writer in writers:
                if isinstance(writer, SpoolWriter):
                    await writer.flush_stored(FLUSH_S)
                else:
                    await writer.flush(timeout_s=FLUSH_S)
        except TimeoutError as error:
            raise TimeoutError(str(error) or f"no acknowledgement within {FLUSH_S} s") from None

    for writer in writers:
        await writer.drain()  # an earlier run may have filled the spool
    number = 0
    while (line := await lines.get()) is not None:
        number += 1
        try:
            if number == 1:
                if not is_utf8(line):
                    raise ValueError("found a UTF-16 byte order mark; convert the input to UTF-8")
                line = line.removeprefix(codecs.BOM_UTF8)
            write(line)
        except (ValueError, *UNREADABLE, MessageTooLargeError) as error:
            await flush()
            raise click.UsageError(f"line {number} of {origin}: {error}") from None
        for writer in writers:
            await writer.drain()
            lifetime_ns = writer.topic.order.lifetime_ns
            if lifetime_ns is not None and number % BURST_LINES == 0 and not lines.empty():
                # A line does not age until it is written, so keep the backlog here.
                with contextlib.suppress(TimeoutError):
                    await writer.flush(timeout_s=lifetime_ns / NS_PER_S)
    await flush()


@contextlib.contextmanager
def _stop_on_closed_output(stop: asyncio.Event) -> Iterator[None]:
    """Stop quietly when the consumer of standard output, such as `head`, has exited."""
    try:
        yield
    except BrokenPipeError:
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())
        stop.set()


@click.command(
    epilog="Example: echo hello | orderwire participant --me ana --bootstrap 127.0.0.1:7400"
    " --write chat/room --wait-readers 1",
    cls=SectionedCommand,
)
@joins_group("delta-causal")
@click.option(
    "--read",
    "patterns",
    multiple=True,
    metavar="PATTERN",
    help=f"Subscribe to these topics ({WILDCARDS_HELP}). Repeatable.",
)
@click.option(
    "--write", "topic", metavar="TOPIC", help="Publish each line of standard input to this topic."
)
@INPUT_FORMAT
@click.option(
    "--wait-readers",
    default=0,
    show_default=False,
    help="Wait for this many readers before publishing.",
)
@click.option(
    "--message-lifetime-ms",
    type=float,
    metavar="MS",
    help="Per-message lifetime, at most --lifetime-ms. Requires --order rodrigues-deadline.",
)
@click.option("--own", is_flag=True, help="Also receive this participant's own messages.")
@click.option("--count", type=click.IntRange(min=1), help="Exit after receiving this many samples.")
@click.option(
    "--watch", "watching", is_flag=True, help="Show discovered participants and their topics."
)
@json_option("Print one JSON object per line.")
def command(
    joining: Joining,
    patterns: tuple[str, ...],
    topic: str | None,
    wait_readers: int,
    message_lifetime_ms: float | None,
    own: bool,
    count: int | None,
    watching: bool,
    as_json: bool,
    input_format: str = "lines",
) -> None:
    """Publish, subscribe or watch discovery from the shell.

    Exits after --count samples if that is given, otherwise at the end of standard input (with
    --write) or on Ctrl-C.

    With --json each sample is one line. The last line is {"counters": …}, with the discovery
    counters under "discovery". --watch prints {"participants": …, "topics": …} on every change.
    """
    patterns = tuple(map(reader_pattern, patterns))
    if not patterns and topic is None and not watching:
        raise click.UsageError("nothing to do: give --read PATTERN, --write TOPIC or --watch")
    if watching and not joining.finds_others:
        raise click.UsageError(
            "--watch requires discovery: give --bootstrap, --seed or --zookeeper"
        )
    if topic is None and wait_readers:
        raise click.UsageError("--wait-readers has no effect without --write")
    if topic is None and input_format != "lines":
        raise click.UsageError("--input-format has no effect without --write")
    if message_lifetime_ms is not None:
        if topic is None:
            raise click.UsageError("--message-lifetime-ms has no effect without --write")
        with reported_as(click.UsageError, OrderwireError, prefix="--message-lifetime-ms: "):
            joining.order().own_lifetime_ns(message_lifetime_ms)

    async def work(stop: asyncio.Event) -> int:
        order = joining.order()
        async with joined(joining.participant(), stop) as participant:
            on_sample = SamplePrinter(stop, count, as_json=as_json)
            readers = subscribe(participant, patterns, order, on_sample, own=own)
            writing = None
            if topic is not None:
                writer = participant.writer(Topic(topic, order))
                writing = write_lines(writer, wait_readers, message_lifetime_ms, input_format)
            watched = None
            if watching:
                from orderwire.cli.participant.watching import watch  # orderwire-core has no rich

                watched = asyncio.create_task(watch(participant, stop, as_json=as_json))
                watched.add_done_callback(lambda _: stop.set())
            losing = asyncio.create_task(participant.lost())
            losing.add_done_callback(lambda _: stop.set())
            try:
                await first_of(_serve(writing, count, stop), report_incompatible(readers))
                if losing.done():
                    losing.result()
            finally:
                losing.cancel()
            if watched is not None:
                stop.set()
                with _stop_on_closed_output(stop):
                    await watched
            counters = participant.counters
            found = participant.discovery_counters if joining.finds_others else None
        if as_json:
            with _stop_on_closed_output(stop):
                emit_json({"counters": counters} | ({"discovery": found} if found else {}))
        else:
            told = {name: n for name, n in msgspec.structs.asdict(counters).items() if n}
            if told:
                progress("  ".join(f"{name} {n}" for name, n in told.items()))
        return EXIT_GOOD

    run_until_stopped(work)


async def _serve(
    writing: Coroutine[Any, Any, None] | None, count: int | None, stop: asyncio.Event
) -> None:
    if writing is None:
        await stop.wait()
        return
    await first_of(writing, stop.wait())
    if count is not None:
        await stop.wait()
