"""The fields of a DataFrame without a schema: those that an ingest would give a sample.

An ingest widens a column of whole numbers when the first fraction arrives. A DataFrame cannot, so
such a column is a `double` from the start, unless the sample has numbers that only a `long` holds.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace
from pyspark.sql.types import StructType

from orderwire.pipeline.decoding import assembly, kinds
from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log import offsets as plan
from orderwire.pipeline.log.client import TopicClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.source.frames import columns
from orderwire.pipeline.source.frames.lookups import SchemaLookups
from orderwire.pipeline.source.frames.rows import TaskRows
from orderwire.pipeline.source.options import DecodeOptions, SourceOptions
from orderwire.pipeline.source.reading import SourceReading, Work
from orderwire.pipeline.source.subscription import Subscription
from orderwire.records.schemas import Schema

SAMPLE_BYTES_MAX = 256 << 20
END_ROWS_MIN = 10
"""The least that is sampled at each end of a partition, however many partitions there are."""
SHARED_FACTOR = 10
"""How many more records are read from a shared Kafka topic, where most may be of other topics."""
_PASSES_MAX = 4
_EXACT_MAX = 1 << 53
"""A double holds every integer up to this one."""

_Path = tuple[str, ...]


def infer(options: SourceOptions, decode: DecodeOptions) -> Kind:
    """Return the type of the first and last records of each partition. Raises PipelineError."""
    if fixed := columns.fixed_kind(decode, StructType()):
        return fixed
    # The query reports lost records itself, if it needs them.
    reading = SourceReading(
        replace(options, fail_on_data_loss=False, checks_corruption=False), None
    )
    with (
        closing(assembly.schema_sources(decode, dict(options.client))) as sources,
        reading.connected() as client,
    ):
        work = reading.work(client, _ranges(reading.subscription, client))
        maker = TaskRows(assembly.without_table(decode, sources), SchemaLookups(sources), work)
        large = _decode(maker, partial(_sample, reading, client, work, decode.sample_rows))
        if maker.decoding.format.is_change_feed:  # a database's integer columns have no fractions
            return columns.frozen(maker.decoder.kind, decode)
        if not maker.decoder.kind.fields:
            any_id = SchemaReference("value", None)
            sources.look_up([any_id])  # a file describes future records
            if isinstance(schema := sources.known[any_id], Schema):
                reader = reader_of(schema)
                maker.decoder.declare(reader.kind, text=reader.read is None)
    return columns.frozen(_with_fractions(maker.decoder.kind, large), decode)


def _decode(maker: TaskRows, sample: Callable[[], Iterator[pa.RecordBatch]]) -> set[_Path]:
    """Let the maker infer its type, and return the columns with large integers.

    As in an ingest, the records are decoded again if one has overruled the type of others.
    """
    for _ in range(_PASSES_MAX):
        large: set[_Path] = set()
        maker.kinds = [maker.decoder.kind]
        for records in maker.prepared(sample()):
            for piece in maker.pieces(records):
                for batch in piece.to_batches() if isinstance(piece, pa.Table) else ():
                    large.update(_large_integers(batch.to_struct_array(), ()))
        if not any(kinds.conflict(each, maker.decoder.kind, columns=True) for each in maker.kinds):
            break
    return large


def _large_integers(values: pa.Array, path: _Path) -> Iterator[_Path]:
    """Yield the columns with an integer beyond `_EXACT_MAX`, such as a time in nanoseconds."""
    if pa.types.is_struct(values.type):
        for field, child in zip(values.type, values.flatten(), strict=True):
            yield from _large_integers(child, (*path, field.name))
    elif pa.types.is_map(values.type):
        yield from _large_integers(values.items, path)
    elif pa.types.is_list(values.type):
        yield from _large_integers(values.values, path)
    elif pa.types.is_int64(values.type):
        extremes = pc.min_max(values).as_py().values()
        if any(abs(each or 0) > _EXACT_MAX for each in extremes):
            yield path


def _with_fractions(inferred: Kind, large: set[_Path]) -> Kind:
    def change(each: Kind, path: _Path) -> Kind:
        is_open = each.name == "long" and each.widens and path not in large
        return replace(each, name="double") if is_open else each

    return kinds.transformed(inferred, change)


def _ranges(subscription: Subscription, client: TopicClient) -> list[OffsetRange]:
    """Return the offsets that the options ask for; or all, if there are no records among them."""
    bounds = subscription.bounds(client)
    with suppress(OptionError):  # a stream with a checkpoint ignores its starting offsets
        if wanted := plan.clip(subscription.ranges(client, bounds), bounds):
            return wanted
    return [OffsetRange(*where, low, high) for where, (low, high) in bounds.items() if low < high]


def _sample(
    reading: SourceReading, client: TopicClient, work: Work, rows: int
) -> Iterator[pa.RecordBatch]:
    """Read both ends of each range. The size of a topic's first records limits how far."""

    def read(ranges: Sequence[OffsetRange]) -> Iterator[pa.RecordBatch]:
        part = work.part([each for each in ranges if each.start < each.end])
        size = 0
        with closing(reading.records(client, part, RECORD)) as batches:
            for batch in batches:
                yield batch
                if (size := size + batch.nbytes) > SAMPLE_BYTES_MAX:
                    return

    firsts = [each._replace(end=min(each.end, each.start + END_ROWS_MIN)) for each in work.ranges]
    counts = Counter[str]()
    sizes = Counter[str]()
    for batch in read(firsts):
        lengths = pc.binary_length(batch["value"]).fill_null(0).to_pylist()
        for topic, length in zip(batch["topic"].to_pylist(), lengths, strict=True):
            counts[topic] += 1
            sizes[topic] += length
        yield batch

    heads = []
    tails = []
    ends = 2 * len(work.ranges)
    for whole, first in zip(work.ranges, firsts, strict=True):
        count = max(rows // ends, END_ROWS_MIN)
        if whole.topic in work.shared:
            count *= SHARED_FACTOR
        if size := sizes[whole.topic]:
            count = min(count, 1 + SAMPLE_BYTES_MAX // ends * counts[whole.topic] // size)
        middle = min(whole.end, max(first.end, whole.start + count))
        heads.append(whole._replace(start=first.end, end=middle))
        tails.append(whole._replace(start=max(middle, whole.end - count)))
    yield from read(heads)
    yield from read(tails)
