"""Finds the dead letters whose definitions have reached the log after their ingest.

A bridge stores a sample on arrival, and logs the definition of its type when it gets that. The
reason of a dead letter without a definition has its type hash or ticket, so the table shows what
is awaited, also to a later ingest.
"""

from collections import defaultdict
from collections.abc import Collection
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.ingestion.typed.landing import Landing
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS
from orderwire.pipeline.log.arrays import distinct_rows
from orderwire.pipeline.storage.parts import file_batches
from orderwire.records.schema_topic import AWAITED_PATTERN, Awaited

_REASON = pa.schema([DEAD_LETTERS.field("reason")])
_ORIGIN = pa.schema(map(DEAD_LETTERS.field, ("topic", "reason", "headers")))


class LateDefinitions:
    """Follows one dead-letter table. It reads each file once, and mostly only its reasons."""

    def __init__(self, landing: Landing) -> None:
        self._landing = landing
        self._by_file: dict[str, dict[Awaited, set[str]]] = {}
        """By data file, the Kafka topics whose dead letters await each definition."""
        self._added: int | None = None
        """The last argument of `awaited`. The files are listed again only when it changes."""
        self._retried: set[Awaited] = set()
        """The definitions that `take_topics` has taken, which are no longer awaited."""

    def awaited(self, added: int) -> set[Awaited]:
        """Return the definitions that are awaited. `added` counts this run's dead letters."""
        if added != self._added:
            files = self._landing.lake.files(self._landing.dead_table)
            known = self._by_file
            self._by_file = {f: known[f] if f in known else self._read(f) for f in files}
            self._added = added
        return {each for own in self._by_file.values() for each in own} - self._retried

    def take_topics(self, defined: Collection[Awaited], ingested: Collection[str]) -> set[str]:
        """Return which `ingested` Kafka topics have dead letters with these definitions.

        The caller must retry them. No definition is returned twice.
        """
        topics = set[str]()
        for own in self._by_file.values():
            for each in own.keys() & defined:
                topics |= own[each].intersection(ingested)
                self._retried.add(each)
        return topics

    def _read(self, file: str) -> dict[Awaited, set[str]]:
        found: dict[Awaited, set[str]] = defaultdict(set)
        if not any(len(_awaiting(each)) for each in file_batches(file, _REASON)):
            return found
        for letters in map(_awaiting, file_batches(file, _ORIGIN)):
            for example in _examples(letters):
                headers = {each["key"]: each["value"] for each in example["headers"] or ()}
                if awaited := self._landing.sources.awaited_by(headers):
                    found[awaited].add(example["topic"])
        return found


def _awaiting(letters: pa.RecordBatch) -> pa.RecordBatch:
    return letters.filter(pc.match_substring_regex(letters["reason"], AWAITED_PATTERN))


def _examples(letters: pa.RecordBatch) -> list[dict[str, Any]]:
    """Return one dead letter of each topic and reason."""
    if not len(letters):
        return []
    examples, _ = distinct_rows([letters["topic"], letters["reason"]])
    rows: list[dict[str, Any]] = letters.take(examples).to_pylist()
    return rows
