"""The records of many topics as parts for a `DecodeTask`."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.mixed_topics import for_decoder
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.log.exclusion import RecordFilter, all_records
from orderwire.pipeline.log.shares import Share
from orderwire.pipeline.storage.parts import file_batches


@dataclass(frozen=True)
class Letters:
    """The dead letters of some topics in one file."""

    file: str
    topics: Sequence[str]

    def read(self, columns: pa.Schema) -> Iterator[pa.RecordBatch]:
        """See `Share.read`."""
        for stored in file_batches(self.file, columns):
            yield stored.filter(pc.is_in(stored["topic"], pa.array(self.topics)))


def letters_of(files: Mapping[str, Sequence[str]]) -> list[Letters]:
    """Return one input per file, given each topic's files."""
    unique = {file for own in files.values() for file in own}
    return [Letters(file, sorted(files)) for file in sorted(unique)]


@dataclass(frozen=True, eq=False)
class TaskInput:
    """The records that one task decodes."""

    origin: Share | Letters
    shared: frozenset[str] | None = None
    """The Kafka topics that are keyed by name, if the records need `NAME_COLUMNS`."""
    apart: bool = False
    """Whether decoding depends on the topic, so that a batch must not mix topics."""
    kept: RecordFilter = all_records
    """Applies to new records once the account has counted them, so that the others are no gap."""

    @property
    def is_new(self) -> bool:
        """Whether the records come from the log, so that the account must count them."""
        return isinstance(self.origin, Share)

    def records(self) -> Iterator[pa.RecordBatch]:
        """See `Part.records`."""
        return for_decoder(self.origin.read(RECORD), self.shared, apart=self.apart)
