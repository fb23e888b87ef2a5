"""Refuses a transaction in which two rows of the source table had the same key.

With a deferrable key, `UPDATE SET id = id + 1` inserts key 2 before it deletes the row that had it.
A mirror has one row per key, so that delete would remove the new row. The pattern is an insert on a
key that has a row, and then a delete of that key in the same transaction. The rows' values cannot
reveal it, because they may be equal.

The insert alone is no error: a connector that restarts sends events again, and one that skips
truncations leaves rows behind. A batch can end after it, so its row is marked as `displacing`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.formats.debezium.marks import CHANGE, START_AGAIN
from orderwire.pipeline.decoding.kinds import KEY_JSON
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.typed.debezium.key_columns import rows_of
from orderwire.pipeline.ingestion.typed.rewrites import StoredFile
from orderwire.pipeline.storage.parts import PartWriter, file_batches

_KEY = pc.coalesce(*(pc.field(name).cast(pa.large_binary()) for name in (KEY_JSON.name, "_key")))
_COLUMNS = {
    "key": _KEY,
    **{name: pc.field(f"_{name}") for name in ("partition", "offset", "timestamp_ms", "tombstone")},
    **{each.name: pc.field(CHANGE.name, each.name) for each in CHANGE.type},
}

_Event = dict[str, Any]
"""A row with `_COLUMNS`."""


def suspects(topic: str, staged: Sequence[str], displacing: set[str]) -> pa.Table:
    """Return all events of the keys that need the check.

    Args:
        topic: The topic of the batch.
        staged: Its files.
        displacing: The transactions that have marked a stored row.
    """
    events = rows_of(topic, [(file, {}) for file in staged]).to_table(_COLUMNS)
    known = events.filter(pc.field("transaction").is_valid())
    inserts, deletes = (known.filter(pc.field("op") == op) for op in "cd")
    last = known.group_by("partition").aggregate([("offset", "max")])
    unfinished = known.join(last, ["partition", "offset"], ["partition", "offset_max"], "left semi")
    selected = [
        inserts.join(deletes, ["key", "transaction"], join_type="left semi"),
        inserts.join(unfinished, ["partition", "transaction"], join_type="left semi"),
        known.filter(pc.is_in(known["transaction"], pa.array(displacing, pa.string()))),
    ]
    return events.filter(pc.is_in(events["key"], pa.concat_tables(selected)["key"]))


@dataclass(frozen=True)
class StoredRows:
    """The task that finds the stored rows of some keys, or else those that are marked."""

    topic: str
    keys: "pa.Array | None" = None

    def __call__(self, files: list[StoredFile]) -> pa.Table:
        """Return them in the form of `suspects`."""
        wanted = _COLUMNS["displacing"] if self.keys is None else _KEY.isin(self.keys)
        return rows_of(self.topic, files).to_table(_COLUMNS, wanted)


def check(table: str, topic: str, stored: Sequence[pa.Table], events: pa.Table) -> list[_Event]:
    """Return the events that must be marked. Raises LakeError."""
    by_time = events.sort_by([("timestamp_ms", "ascending"), ("offset", "ascending")])
    rows = pa.concat_tables([*stored, by_time]).sort_by("key")  # which is stable
    before, after = rows[:-1], rows[1:]
    on_a_row = pc.and_not(pc.equal(before["key"], after["key"]), before["tombstone"])
    doubtful = pc.or_kleene(pc.equal(after["op"], "c"), before["displacing"])
    rows = rows.filter(pc.is_in(rows["key"], after["key"].filter(pc.and_(on_a_row, doubtful))))
    marked = []
    listed = (row for batch in rows.to_batches(10_000) for row in batch.to_pylist())
    for key, history in groupby(listed, itemgetter("key")):
        for previous, event in pairwise(history):
            continues = previous["displacing"] and previous["transaction"] == event["transaction"]
            if continues and event["op"] == "d":
                raise LakeError(
                    f"two rows of the source table had the key {key.decode(errors='replace')} "
                    f"during one transaction ({topic}/{event['partition']} at offset "
                    f"{event['offset']}), as after SET id = id + 1 with a deferrable key or a "
                    f"skipped TRUNCATE, so table {table} cannot determine which one remains. "
                    f"{START_AGAIN}. To prevent this, move keys only to unused values, or set the "
                    "connector's message.key.columns to columns that are always unique"
                )
            event["displacing"] = bool(continues) or _displaces(event, previous)
        if event["displacing"]:
            marked.append(event)
    return marked


def _displaces(event: _Event, previous: _Event) -> bool:
    """Return whether this inserts a second row of a key, rather than being sent again."""
    if event["op"] != "c" or event["transaction"] is None or previous["tombstone"]:
        return False
    if event["position"] is None or previous["position"] is None:
        return True
    if previous["op"] == "r":  # a snapshot has the position of the next change
        return bool(previous["position"] <= event["position"])
    return bool(previous["position"] < event["position"])


@dataclass(frozen=True)
class MarkTask:
    """The task that writes staged files again, with some rows marked as `displacing`."""

    folder: Location
    schema: pa.Schema
    positions: frozenset[tuple[int, int]]
    """Their partitions and offsets."""

    def __call__(self, files: list[str]) -> dict[str, int]:
        """Return the rows per file written."""
        writer, column = PartWriter(self.folder), self.schema.get_field_index(CHANGE.name)
        for batch in (each for file in files for each in file_batches(file, self.schema)):
            own = zip(batch["_partition"].to_pylist(), batch["_offset"].to_pylist(), strict=True)
            marks = np.array([each in self.positions for each in own], bool)
            *others, _ = batch[CHANGE.name].flatten()
            changes = pa.StructArray.from_arrays([*others, marks], fields=list(CHANGE.type))
            writer.write(pa.table(batch).set_column(column, CHANGE, changes))
        return writer.close()
