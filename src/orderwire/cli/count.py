"""`orderwire count`: count the bytes, characters and words of a text in a topic, as `wc` does."""

import re
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click
from rich.table import Table

from orderwire.base.tabular.locations import locate
from orderwire.base.text import decode_text
from orderwire.cli.options.address import source_argument
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.spark import JSON, MASTER, session
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit_json, plain_console, progress
from orderwire.pipeline.analysis.text_count import TextCounts, count_text, total

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.text import TextResult, TextWindow

_EMPTY_BATCHES = "spark.sql.streaming.noDataMicroBatches.enabled"
_TOPIC = re.compile(r"([A-Za-z0-9._-][A-Za-z0-9._/-]{0,248})@(.+:\d+)")


@click.command(cls=SectionedCommand)
@source_argument
@click.option("--topic", help="Topic to count when SOURCE is a lake.")
@click.option(
    "--file",
    "file_path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Compare with this file's counts; exit with status 1 if they differ.",
)
@click.option("--stream", is_flag=True, help="Also count with a streaming query, per time window.")
@click.option("--window", default="1 second", help="Window length for --stream.")
@click.option(
    "--lateness",
    default="10 minutes",
    help="Watermark delay for --stream: how late a message or its duplicate may arrive.",
)
@CLIENT_CONFIG
@MASTER
@JSON
def command(
    source: str,
    topic: str | None,
    file_path: Path | None,
    stream: bool,
    window: str,
    lateness: str,
    client_config: dict[str, str],
    master: str,
    as_json: bool,
) -> None:
    """Count the bytes, characters and words of a text in a topic, in total and by chapter.

    SOURCE is TOPIC@HOST:PORT, or a lake with --topic. Words are separated by ASCII whitespace, and
    characters are UTF-8 code points. If the message keys are sequence numbers, the text may span
    partitions and duplicates are ignored. A byte order mark is not counted. A topic that is not
    UTF-8 gives exit status 1.

    \b
    Example: orderwire count book@localhost:9092 --file book.txt
    """
    found = _TOPIC.fullmatch(source)
    lake_folder = locate(StoragePath().convert(source, None, None))
    with reported_as(click.ClickException, OSError, prefix=f"cannot read {source}: "):
        known = found is not None or (topic is not None and lake_folder.is_dir())
    if not known:
        raise click.UsageError(f"{source!r} is neither TOPIC@HOST:PORT nor a lake with --topic")
    if stream and found is None:
        raise click.UsageError("--stream requires TOPIC@HOST:PORT as SOURCE")
    file_counts = None
    if file_path is not None:
        text = decode_text(file_path.read_bytes(), f"--file {file_path}", click.UsageError)
        file_counts = total(count_text(text.encode()))
    windows: list[TextWindow] | None = None
    with session("count", master) as spark:
        from orderwire.pipeline.analysis.text import count_stream, count_topic
        from orderwire.pipeline.ingestion.builtin import landed_messages
        from orderwire.pipeline.ingestion.topic_source import TopicSource
        from orderwire.pipeline.storage.lake import Lake

        if found is not None:
            reader = TopicSource(bootstrap=found[2], client=client_config)
            name = reader.kafka_topic(found[1])
            result = count_topic(reader.batch(spark, name))
            if stream:
                # With a single micro-batch, no executor needs the state that another has written.
                spark.conf.set(_EMPTY_BATCHES, "false")
                with tempfile.TemporaryDirectory(prefix="orderwire-count-") as checkpoint:
                    windows = count_stream(
                        reader.stream(spark, name), checkpoint, window=window, lateness=lateness
                    )
                spark.conf.unset(_EMPTY_BATCHES)
        else:
            assert topic is not None
            result = count_topic(landed_messages(spark, Lake(lake_folder), topic))
    if as_json:
        emit_json(_document(result, windows, file_counts))
    else:
        _print(result, windows, file_counts)
    if result.encoding == "unknown":
        cause = "messages are missing" if result.missing else "convert it and write it again"
        progress(f"the text in {source} is not UTF-8, so only its byte count is exact; {cause}")
    if result.encoding == "unknown" or not _matches(result, windows, file_counts):
        sys.exit(EXIT_FAILED)


def _matches(
    result: "TextResult", windows: "list[TextWindow] | None", file_counts: "TextCounts | None"
) -> bool:
    """Whether the batch counts agree with those of the stream and the file, where requested."""
    mark = "\ufeff" if result.encoding == "utf-8-sig" else ""  # which only the stream counts
    streamed = windows is None or (
        sum(window.bytes for window in windows) == result.total.bytes + len(mark.encode())
        and sum(window.characters for window in windows) == result.total.characters + len(mark)
    )
    return streamed and file_counts in (None, result.total)


def _document(
    result: "TextResult", windows: "list[TextWindow] | None", file_counts: "TextCounts | None"
) -> dict[str, object]:
    counts = result.total
    return {
        "messages": result.messages,
        "duplicates": result.duplicates,
        "missing": result.missing,
        "bytes": counts.bytes,
        "characters": counts.characters,
        "words": counts.words,
        "encoding": result.encoding,
        "chapters": result.chapters,
        "windows": windows,
        "file": file_counts,
        "matches_file": None if file_counts is None else file_counts == counts,
    }


def _print(
    result: "TextResult", windows: "list[TextWindow] | None", file_counts: "TextCounts | None"
) -> None:
    table = Table("chapter", "bytes", "characters", "words")
    for chapter in result.chapters:
        table.add_row(chapter.heading or "(front matter)", *_cells(chapter.counts))
    table.add_section()
    table.add_row("total", *_cells(result.total))
    if file_counts is not None:
        table.add_row("file", *_cells(file_counts))
    console = plain_console()
    console.print(table)
    console.print(
        f"{result.messages:,} messages, {result.duplicates:,} duplicates, "
        f"{result.missing:,} missing"
    )
    if windows is not None:
        streamed = sum(window.bytes for window in windows)
        console.print(f"streaming count: {len(windows):,} windows, {streamed:,} bytes")


def _cells(counts: "TextCounts") -> tuple[str, str, str]:
    return f"{counts.bytes:,}", f"{counts.characters:,}", f"{counts.words:,}"
