"""Finds all rows of the matching messages in a tag table.

There, a field that matches is one row, but its whole message must be erased.
"""

from collections.abc import Iterable, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.erasure.fields import Match
from orderwire.pipeline.log.arrays import as_mask

COLUMNS = "topic", "_time", "_partition", "_offset", "_timestamp_ms"
"""They identify a message. The imported readings of one topic and time count as one."""
_IDENTITY = np.dtype([(name, np.int64) for name in ("topic", "time", "partition", "offset")])


class MatchingMessages:
    """The messages of one table that have a matching reading. Their rows can be in any file."""

    def __init__(self, matches: Sequence[Match], table: Iterable[pa.Table]) -> None:
        self._topics: dict[str, int] = {}
        found = [np.empty(0, _IDENTITY)]
        for rows in table:
            matching = rows.filter(np.any([match.in_readings(rows) for match in matches], axis=0))
            for topic in matching["topic"].unique().to_pylist():
                self._topics.setdefault(topic, len(self._topics))
            found.append(self._identities(matching))
        self._sorted = np.unique(np.concatenate(found))
        self._names = pa.array(list(self._topics), pa.string())

    def rows(self, rows: pa.Table) -> np.ndarray:
        """Return which rows belong to a matching message."""
        found = as_mask(pc.is_in(rows["topic"], self._names))
        if found.any():
            identities = self._identities(rows.filter(found))
            nearest = self._sorted.take(self._sorted.searchsorted(identities), mode="clip")
            found[found] = nearest == identities
        return found

    def _identities(self, rows: pa.Table) -> np.ndarray:
        def integers(name: str) -> np.ndarray:
            if name not in rows.schema.names:  # a transform has removed it
                return np.full(len(rows), -1)
            return np.asarray(rows[name].cast(pa.int64()).fill_null(-1))

        identities = np.empty(len(rows), _IDENTITY)
        identities["topic"] = [self._topics[topic] for topic in rows["topic"].to_pylist()]
        identities["partition"] = integers("_partition")
        is_imported = (identities["partition"] < 0) | (integers("_offset") < 0)
        identities["offset"] = np.where(is_imported, -1, integers("_offset"))
        identities["time"] = np.where(is_imported, integers("_time"), integers("_timestamp_ms"))
        return identities
