"""A stream's position as its checkpoint holds it: offsets, and which logs they refer to.

Offsets alone cannot reveal a topic that was recreated or truncated and has since grown past them.
The checkpoint's extra key `#logs` therefore holds each topic's id, and the leader epoch and digest
of each partition's last record; see `log.anchors`. An unknown format version raises PipelineError.
"""

from collections.abc import Container, Mapping
from typing import Any

import msgspec

from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.anchors import Anchor, Anchors
from orderwire.pipeline.log.offsets import LOGS_KEY, Offsets, TopicPartition

FORMAT_VERSION = 2
"""Version 1 lacks `first` and `paused`."""


class _Logs(msgspec.Struct):
    version: int
    ids: dict[str, str] = {}
    last: dict[str, dict[str, Anchor]] = {}
    columns: list[tuple[str, str]] | msgspec.UnsetType = msgspec.UNSET
    first: dict[str, dict[str, int]] | msgspec.UnsetType = msgspec.UNSET
    paused: list[TopicPartition] | msgspec.UnsetType = msgspec.UNSET


class StreamPosition(msgspec.Struct, frozen=True):
    """A stream's offsets, and the identity of the logs that they refer to.

    Checkpoints of 0.2.0 and 0.1.0 have only the offsets.
    """

    offsets: Offsets
    topic_ids: Mapping[str, str]
    anchors: Anchors
    columns: Mapping[str, str] = {}
    """See `SourceReading.inferred_columns`."""
    first: Offsets | None = None
    """In the first micro-batch: where it begins. Spark does not store that."""
    paused: frozenset[TopicPartition] = frozenset()
    """The partitions that the options no longer select."""

    def without(self, topics: Container[str]) -> "StreamPosition":
        """Forget these topics, so that they count as new."""
        return msgspec.structs.replace(
            self,
            offsets={p: at for p, at in self.offsets.items() if p.topic not in topics},
            topic_ids={topic: own for topic, own in self.topic_ids.items() if topic not in topics},
            anchors={p: anchor for p, anchor in self.anchors.items() if p.topic not in topics},
        )

    @classmethod
    def decode(cls, stored: Mapping[str, Any]) -> "StreamPosition":
        """Read Spark's JSON. Raises PipelineError."""
        given = stored.get(LOGS_KEY, {"version": FORMAT_VERSION})
        if given["version"] not in range(1, FORMAT_VERSION + 1):
            raise PipelineError(
                f"the checkpoint has format version {given['version']}, but this release reads "
                f"versions up to {FORMAT_VERSION}; upgrade Orderwire"
            )
        logs = msgspec.convert(given, _Logs)
        anchors = {
            TopicPartition(topic, int(number)): anchor
            for topic, partitions in logs.last.items()
            for number, anchor in partitions.items()
        }
        return cls(
            offsets.decode(stored),
            logs.ids,
            anchors,
            columns=dict(logs.columns or ()),
            first=None if logs.first is msgspec.UNSET else offsets.decode(logs.first),
            paused=frozenset(logs.paused or ()),
        )

    def encode(self) -> dict[str, Any]:
        """Return Spark's JSON. Spark compares its text, so the keys are sorted."""
        logs = _Logs(FORMAT_VERSION, dict(sorted(self.topic_ids.items())))
        for (topic, number), anchor in sorted(self.anchors.items()):
            logs.last.setdefault(topic, {})[str(number)] = anchor
        if self.columns:
            logs.columns = list(self.columns.items())
        if self.first is not None:
            logs.first = offsets.encode(self.first)
        if self.paused:
            logs.paused = sorted(self.paused)
        is_known = logs.ids or logs.last or logs.columns or logs.paused
        known = {LOGS_KEY: msgspec.to_builtins(logs)} if is_known else {}
        return {**offsets.encode(self.offsets), **known}
