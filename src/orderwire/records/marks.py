"""The metadata of a committed offset: which records after that offset were already consumed.

Version 2 is `orderwire2 TOPIC_ID,EPOCH:END,... PLAIN STREAM:SEQUENCE ...`, in hexadecimal. END and
PLAIN are the offsets after a leader epoch's last record and the last consumed plain record. Version
1 lacks the second word. Version 3, `orderwire3 SLOT PAGES CRC32`, refers to *pages*: the parts of a
text that is too long for one offset. Orderwire's broker recognises positions and pages by their
first word, and never expires them.
"""

import re
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

LOST_CAUSE = 1 << 63
"""Added to a stream's id in the mark of a lost cause."""
LOST_CAUSES_MAX = 32
BYTES_MAX = 4_095
"""The default of Kafka's `offset.metadata.max.bytes`, less a NUL that the client may append."""
PAGE_GROUP = ".marks-"
"""Separates a position's name from the slot and the number of a page in that page's group id."""
_PAGE = "orderwire-marks "
_PAGE_BYTES = BYTES_MAX - len(_PAGE)
_MARK_BYTES_MAX = 34
_EPOCHS_MAX = 4
_SEPARATOR = "0:0"
"""Ends the unlogged streams, and then the other needed ones."""
_FORMAT = re.compile(
    r"orderwire(?:1|2 (?P<id>[^ ,]*)(?P<epochs>(?:,[0-9a-f]+:[0-9a-f]+)*)) "
    r"(?P<plain>[0-9a-f]+)(?P<marks>(?: [0-9a-f]+:[0-9a-f]+)*)"
)
_REFERENCE = re.compile(r"orderwire3 ([ab]) ([0-9a-f]{1,4}) ([0-9a-f]{1,8})")


class Needed(NamedTuple):
    """The streams without whose marks a successor could repeat samples."""

    unlogged: Collection[int] = ()
    """Their last consumed sample was live, and may reach the log at any time."""
    ahead: Collection[int] = ()
    """The others, which may have consumed records after the committed offset."""


def encode_marks(
    plain: int,
    marks: Mapping[int, int],
    topic_id: str = "",
    epochs: Mapping[int, int] | None = None,
    needed: Needed | None = None,
    reader_id: int = 0,
) -> str:
    """Encode sequence numbers of plain records and of streams.

    The `needed` marks are all included, even beyond BYTES_MAX. The last others fill what is left.
    `reader_id` makes the commits of two readers differ. It is a mark of stream 0, which is ignored.
    """
    ends = [f"{epoch:x}:{end:x}" for epoch, end in (epochs or {}).items() if epoch >= 0]
    log = ",".join([topic_id, *ends[-_EPOCHS_MAX:]])
    words = [f"orderwire2 {log}" if log else "orderwire1", f"{plain:x}"]
    if reader_id:
        words.append(f"0:{reader_id:x}")
    left = dict(marks)
    for streams in needed or ():
        wanted = [each for each in reversed(left) if each in streams]
        words += [f"{stream:x}:{left.pop(stream):x}" for stream in wanted]
        words.append(_SEPARATOR)
    size = len(" ".join(words))
    for stream in reversed(left):
        word = f"{stream:x}:{left[stream]:x}"
        if (size := size + 1 + len(word)) > BYTES_MAX:
            break
        words.append(word)
    return " ".join(words)


def shortened(text: str) -> str:
    """Return as much of a long text as one offset can hold."""
    return text if len(text) <= BYTES_MAX else text[: text.rindex(" ", 0, BYTES_MAX + 1)]


def with_lost_causes(marks: Mapping[int, int], causes: Mapping[int, int]) -> dict[int, int]:
    """Return the marks of streams and of the newest lost causes."""
    lost = [(LOST_CAUSE + stream, sequence) for stream, sequence in causes.items()]
    return dict(lost[-LOST_CAUSES_MAX:]) | dict(marks)


def has_all_marks(text: str | None) -> bool:
    """Whether this metadata is certain to list every stream that was consumed."""
    text = text or ""
    return len(text) <= BYTES_MAX - _MARK_BYTES_MAX and _FORMAT.fullmatch(text) is not None


def decode_marks(text: str | None) -> tuple[int, dict[int, int]]:
    """Reverse `encode_marks`. An offset that another Kafka client committed has no marks."""
    if (found := _FORMAT.fullmatch(text or "")) is None:
        return 0, {}
    marks = dict(reversed(_pairs(found["marks"])))
    marks.pop(0, None)
    return int(found["plain"], 16), marks


def decode_needed(text: str | None) -> Needed:
    """Return the needed streams. In a commit of 0.5.0 or earlier, any stream may be ahead."""
    found = _FORMAT.fullmatch(text or "")
    parts = (found["marks"] if found else "").split(f" {_SEPARATOR}")
    streams = [{stream for stream, _ in _pairs(part) if stream} for part in parts[:2]]
    return Needed(*streams) if len(streams) == 2 else Needed(ahead=streams[0])


def decode_log(text: str | None) -> tuple[str, dict[int, int]]:
    """Return the topic id and the epochs' end offsets, where the metadata has them."""
    if (found := _FORMAT.fullmatch(text or "")) is None:
        return "", {}
    return found["id"] or "", dict(_pairs(found["epochs"] or ""))


def is_position(text: str | None) -> bool:
    """Whether a persistent reader has committed this metadata for its position."""
    return bool(_FORMAT.fullmatch(text or "") or Pages.decode(text))


class Pages(NamedTuple):
    """Where a long text is stored: in the metadata of other groups' offsets in its partition."""

    slot: str
    """`a` or `b`. A commit writes to the one not in use, so that a crash leaves the old text."""
    length: int
    checksum: int

    @classmethod
    def split(cls, text: str, before: "Pages | None") -> "tuple[Pages, list[str]]":
        """Return a reference, and the metadata of each page."""
        parts = [_PAGE + text[at : at + _PAGE_BYTES] for at in range(0, len(text), _PAGE_BYTES)]
        slot = "b" if before is not None and before.slot == "a" else "a"
        return cls(slot, len(parts), zlib.crc32(text.encode())), parts

    @classmethod
    def decode(cls, text: str | None) -> "Pages | None":
        """Return the reference in a position's metadata, if it has version 3."""
        found = _REFERENCE.fullmatch(text or "")
        return None if found is None else cls(found[1], int(found[2], 16), int(found[3], 16))

    def encode(self) -> str:
        """Return the position's metadata."""
        return f"orderwire3 {self.slot} {self.length:x} {self.checksum:x}"

    def groups(self, position: str) -> list[str]:
        """Return the group id of each page."""
        return [f"{position}{PAGE_GROUP}{self.slot}{number}" for number in range(self.length)]

    def join(self, parts: Sequence[str]) -> str | None:
        """Return the text, or `None` if a page is missing or belongs to another commit."""
        text = "".join(each.removeprefix(_PAGE) for each in parts)
        return text if zlib.crc32(text.encode()) == self.checksum else None


def _pairs(text: str) -> list[tuple[int, int]]:
    return [(int(a, 16), int(b, 16)) for a, b in re.findall("([0-9a-f]+):([0-9a-f]+)", text)]
