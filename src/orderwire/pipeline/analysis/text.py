"""The count job: measures the length of a text in a topic, as in S004's example.

A message's key may be its sequence number in the text, in decimal. The text may then span
partitions and contain duplicate messages. Without keys, the text must be in order in one partition.
"""

from collections.abc import Iterable, Iterator

import msgspec
import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from orderwire.base.tabular.locations import locate
from orderwire.pipeline.analysis.text_count import (
    CONTINUATION,
    Chapter,
    TextCounter,
    TextCounts,
    total,
)
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.storage.hadoop import hadoop_path

_LATIN = CONTINUATION.decode("latin-1")
_CHAPTER_SCHEMA = pa.schema(
    [
        ("heading", pa.string()),
        ("bytes", pa.int64()),
        ("characters", pa.int64()),
        ("words", pa.int64()),
        ("encoding", pa.string()),
    ]
)


class TextOrderError(PipelineError):
    """The order of a text's messages cannot be determined."""


class TextResult(msgspec.Struct, frozen=True, kw_only=True):
    """The counts of a topic's text."""

    messages: int
    """Messages counted, excluding duplicates."""
    duplicates: int
    """Messages with the same number as an earlier one."""
    missing: int
    """How many numbers below the highest are missing; 0 if the messages are not numbered."""
    total: TextCounts
    chapters: list[Chapter]
    encoding: str = "utf-8"
    """As `TextCounter.encoding`. If `unknown`, only the bytes are counted correctly."""


class TextWindow(msgspec.Struct, frozen=True, kw_only=True):
    """The counts of one time window."""

    start_ms: int
    """Milliseconds since 1970, by the messages' timestamps."""
    messages: int
    bytes: int
    characters: int


def characters(value: Column) -> Column:
    """Count the UTF-8 characters in a binary column: the bytes that are not continuation bytes."""
    return F.length(F.translate(F.decode(value, "ISO-8859-1"), _LATIN, ""))


def number_of(key: Column) -> Column:
    """The number in a message's key; null when there is none."""
    return F.try_to_number(
        F.when(F.decode(key, "ISO-8859-1").rlike("^[0-9]{1,18}$"), F.decode(key, "ISO-8859-1")),
        F.lit("9" * 18),
    ).cast("bigint")


def count_topic(messages: DataFrame) -> TextResult:
    """Count a topic's text, with words and chapters. Message boundaries do not affect the result.

    `messages` has the source's columns partition, offset, key and value. Raises TextOrderError if
    the messages span several partitions and are not all numbered.
    """
    numbered = messages.where(F.col("value").isNotNull()).select(
        "partition", "offset", number_of(F.col("key")).alias("number"), "value"
    )
    about = numbered.agg(
        F.count("*").alias("messages"),
        F.count("number").alias("numbered"),
        F.countDistinct("number").alias("distinct"),
        F.max("number").alias("highest"),
        F.countDistinct("partition").alias("partitions"),
    ).collect()[0]
    has_numbers = about.messages > 0 and about.numbered == about.messages
    if not has_numbers and about.partitions > 1:
        raise TextOrderError(
            f"{about.messages - about.numbered} of {about.messages} messages carry no number as "
            f"their key and they are spread over {about.partitions} partitions: their order is "
            "lost. Write the text to one partition, or number its messages 0, 1, 2 … in their keys"
        )
    if has_numbers:
        kept = numbered.dropDuplicates(["number"])
        order = ["number"]
        counted = about.distinct
    else:
        kept = numbered
        order = ["partition", "offset"]
        counted = about.messages
    rows = (
        kept.repartition(1)
        .sortWithinPartitions(*order)
        .select("value")
        .mapInArrow(count_pieces, compat.spark_schema(_CHAPTER_SCHEMA))
        .collect()
    )
    chapters = [
        Chapter(
            heading=row.heading,
            counts=TextCounts(bytes=row.bytes, characters=row.characters, words=row.words),
        )
        for row in rows
    ]
    return TextResult(
        messages=counted,
        duplicates=about.messages - counted,
        missing=about.highest + 1 - counted if has_numbers else 0,
        total=total(chapters),
        chapters=chapters,
        encoding=rows[0].encoding if rows else "utf-8",
    )


def count_pieces(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Count a text from its pieces in order, and yield one row per chapter."""
    counter = TextCounter()
    for batch in batches:
        for piece in batch.column(0).to_pylist():
            if piece:
                counter.feed(piece)
    chapters = counter.finish()
    yield pa.RecordBatch.from_pylist(
        [
            {"heading": c.heading, "encoding": counter.encoding, **msgspec.structs.asdict(c.counts)}
            for c in chapters
        ],
        schema=_CHAPTER_SCHEMA,
    )


def text_windows(messages: DataFrame, *, window: str, lateness: str) -> DataFrame:
    """Count a stream's messages, bytes and characters per window, without duplicates.

    A duplicate within `lateness` is dropped. It is recognised by its number, or else by its
    partition and offset. State is freed as the watermark advances. Counting words needs state
    across messages: see `count_topic`.
    """
    once = (
        messages.where(F.col("value").isNotNull())
        .select(
            "timestamp",
            "value",
            F.coalesce(
                F.concat(F.lit("n"), number_of(F.col("key")).cast("string")),
                F.concat_ws("/", F.col("partition").cast("string"), F.col("offset").cast("string")),
            ).alias("identity"),
        )
        .withWatermark("timestamp", lateness)
        .dropDuplicatesWithinWatermark(["identity"])
    )
    return once.groupBy(F.window("timestamp", window).alias("window")).agg(
        F.count("*").alias("messages"),
        F.sum(F.length("value").cast("bigint")).alias("bytes"),
        F.sum(characters(F.col("value")).cast("bigint")).alias("characters"),
    )


def count_stream(
    messages: DataFrame, checkpoint: str, *, window: str = "1 second", lateness: str = "1 minute"
) -> list[TextWindow]:
    """Count a stream's current messages, and return this query's windows in time order.

    With an existing checkpoint, it resumes and returns only the windows that have changed since.
    """
    compat.require_available_now(messages.sparkSession)
    latest: dict[int, TextWindow] = {}
    if checkpoint.startswith("s3://"):
        checkpoint = hadoop_path(messages.sparkSession, locate(checkpoint))

    def keep(windows: DataFrame, _batch: int) -> None:
        rows = windows.select(
            F.unix_millis("window.start").alias("start_ms"), "messages", "bytes", "characters"
        ).collect()
        latest.update({row.start_ms: TextWindow(**row.asDict()) for row in rows})

    query = (
        text_windows(messages, window=window, lateness=lateness)
        .writeStream.foreachBatch(keep)
        .outputMode("update")
        .option("checkpointLocation", checkpoint)
        .trigger(availableNow=True)
        .start()
    )
    try:
        query.awaitTermination()
    finally:
        query.stop()
    return [latest[start] for start in sorted(latest)]
