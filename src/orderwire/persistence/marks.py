"""The metadata of a committed offset: which records after that offset were already consumed.

Version 2 also identifies the log, by its topic id and its last leader epochs.
"""

import re
from collections.abc import Mapping

LOST_CAUSE = 1 << 63
"""Added to a stream's id in the mark of a lost cause. Older releases see an idle stream."""
LOST_CAUSES_MAX = 32
_ACTIVE_STREAMS = 150
"""The marks of this many streams have priority over lost causes."""
_BYTES_MAX = 4_096
"""The default of Kafka's `offset.metadata.max.bytes`."""
_MARK_BYTES_MAX = 34
_EPOCHS_MAX = 4
_FORMAT = re.compile(
    r"orderwire(?:1|2 (?P<id>[^ ,]*)(?P<epochs>(?:,[0-9a-f]+:[0-9a-f]+)*)) "
    r"(?P<plain>[0-9a-f]+)(?P<marks>(?: [0-9a-f]+:[0-9a-f]+)*)"
)


def encode_marks(
    plain: int,
    marks: Mapping[int, int],
    topic_id: str = "",
    epochs: Mapping[int, int] | None = None,
) -> str:
    """Encode sequence numbers of plain records and of streams. The last streams have priority."""
    ends = [f"{epoch:x}:{end:x}" for epoch, end in (epochs or {}).items() if epoch >= 0]
    log = ",".join([topic_id, *ends[-_EPOCHS_MAX:]])
    words = [f"{stream:x}:{sequence:x}" for stream, sequence in reversed(list(marks.items()))]
    text = " ".join([f"orderwire2 {log}" if log else "orderwire1", f"{plain:x}", *words])
    return text if len(text) <= _BYTES_MAX else text[: text.rindex(" ", 0, _BYTES_MAX)]


def with_lost_causes(marks: Mapping[int, int], causes: Mapping[int, int]) -> dict[int, int]:
    """Return the marks of streams and of lost causes, in ascending priority."""
    streams = list(marks.items())
    lost = [(LOST_CAUSE + stream, sequence) for stream, sequence in causes.items()]
    return dict(streams[:-_ACTIVE_STREAMS] + lost[-LOST_CAUSES_MAX:] + streams[-_ACTIVE_STREAMS:])


def has_all_marks(text: str | None) -> bool:
    """Whether this metadata is certain to list every stream that was consumed."""
    text = text or ""
    return len(text) < _BYTES_MAX - _MARK_BYTES_MAX and _FORMAT.fullmatch(text) is not None


def decode_marks(text: str | None) -> tuple[int, dict[int, int]]:
    """Reverse `encode_marks`. An offset that another Kafka client committed has no marks."""
    if (found := _FORMAT.fullmatch(text or "")) is None:
        return 0, {}
    return int(found["plain"], 16), dict(reversed(_pairs(found["marks"])))


def decode_log(text: str | None) -> tuple[str, dict[int, int]]:
    """Return the topic id and the epochs' end offsets, where the metadata has them."""
    if (found := _FORMAT.fullmatch(text or "")) is None:
        return "", {}
    return found["id"] or "", dict(_pairs(found["epochs"] or ""))


def _pairs(text: str) -> list[tuple[int, int]]:
    return [(int(a, 16), int(b, 16)) for a, b in re.findall("([0-9a-f]+):([0-9a-f]+)", text)]
