"""The script of the demo's conference: a text divided among chat rooms, whose members take turns.

Each room is a subset of the members and gets a share of the text. The room's next member writes
line k once it has read line k-1. Every line but the first therefore depends on the previous one,
and a room's readers notice an order violation at once.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from orderwire.base.text import decode_text

TEXT_BYTES_MAX = 32 * 1024 * 1024
UTTERANCE_BYTES_MAX = 16 * 1024
UTTERANCES_MAX = 2_400
"""The limit for all rooms together. A longer text is sent with several lines per message."""
ROOM_MEMBERS = 3
MEMBER_NAMES = ("anna", "ben", "carl", "dora", "emil", "fay", "gus", "hana")
STATION_NAMES = ("feeder", "press", "welder", "lathe", "gauge", "packer", "crane", "oven")
"""The members' names when they exchange the default text."""
_PARTS = 400


class ScriptError(Exception):
    """The text is empty, unreadable or too large."""


class Room(msgspec.Struct, frozen=True):
    """A chat room: its members, and its messages (utterances) in order."""

    name: str
    members: tuple[int, ...]
    utterances: tuple[bytes, ...]

    def speaker(self, index: int) -> int:
        """Return the member that sends the utterance with this index."""
        return self.members[index % len(self.members)]


def default_text() -> bytes:
    """Return the messages with which the stations of a production line hand parts over."""
    lines = []
    for part in range(1, _PARTS + 1):
        lines.append(f"part {part:03} is clamped, ready to machine\n")
        lines.append(f"part {part:03} is machined, ready to measure\n")
        lines.append(f"part {part:03} measures {24.97 + part % 7 / 100:.2f} mm, load the next\n")
    return "".join(lines).encode()


def read_text(path: Path | None) -> bytes:
    """Return the file's text, or the default text without a path. Raises ScriptError."""
    if path is None:
        return default_text()
    try:
        with path.open("rb") as file:
            text = file.read(TEXT_BYTES_MAX + 1)
    except OSError as error:
        raise ScriptError(f"cannot read {path}: {error.strerror}") from error
    if len(text) > TEXT_BYTES_MAX:
        raise ScriptError(f"{path} is too large; the demo takes at most {TEXT_BYTES_MAX:,} bytes")
    text = decode_text(text, str(path), ScriptError).encode()
    if not text.strip():
        raise ScriptError(f"{path} contains no text")
    return text


def utterances_of(text: bytes) -> list[bytes]:
    """Split a text into messages, in order and without loss. Lines stay whole where they fit."""
    share = -(-len(text) // UTTERANCES_MAX)
    parts: list[bytes] = []
    said = bytearray()
    for line in text.splitlines(keepends=True):
        for at in range(0, len(line), UTTERANCE_BYTES_MAX):
            piece = line[at : at + UTTERANCE_BYTES_MAX]
            if said and len(said) + len(piece) > UTTERANCE_BYTES_MAX:
                parts.append(bytes(said))
                said.clear()
            said += piece
            if len(said) >= share and said.strip():
                parts.append(bytes(said))
                said.clear()
    if said:
        parts.append(bytes(said))
    return parts


def write_script(text: bytes, members: int) -> list[Room]:
    """Divide the text among rooms, one per member. Each has that member and the next two.

    The rooms overlap, so that causality crosses them. Their utterances, concatenated, are the text.
    """
    parts = utterances_of(text)
    size = min(ROOM_MEMBERS, members)
    rooms = []
    for at in range(members):
        first, end = len(parts) * at // members, len(parts) * (at + 1) // members
        inside = tuple((at + step) % members for step in range(size))
        rooms.append(Room(f"chat/room-{at}", inside, tuple(parts[first:end])))
    return rooms


def listeners(rooms: Sequence[Room], member: int) -> tuple[int, ...]:
    """Return the readers of a member's voice: the members that share a room with it, ascending."""
    heard = {other for room in rooms if member in room.members for other in room.members}
    return tuple(sorted(heard - {member}))
