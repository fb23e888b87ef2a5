"""The command line that replays a run, and the replay of recorded inputs."""

import platform
import shlex
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import assert_never

import msgspec

from orderwire.base import (
    UNREADABLE,
    Effects,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    Received,
    RemoteProtocolError,
    Submitted,
    Woken,
    parsed,
    read_inputs,
)
from orderwire.base.extras import release
from orderwire.base.inputs import BURSTS_VERSION
from orderwire.messaging.causal.core.bursts import Message, messages_of, split
from orderwire.messaging.causal.core.catalog import algorithm as catalog_entry
from orderwire.messaging.causal.core.pdu import (
    Delivered,
    Discarded,
    OrderingCommand,
    OrderingIndication,
)
from orderwire.messaging.causal.core.recovery import create_core
from orderwire.messaging.causal.core.settings import OrderingSettings

FAMILY = "ordering"
"""The family's name in the header of recorded inputs."""


def replay_line(scenario: str, seed: int, *, algorithm: str | None = None) -> str:
    """Return the one line that repeats a run."""
    chosen = f" --algorithm {algorithm}" if algorithm else ""
    python = ".".join(platform.python_version_tuple()[:2])
    return (
        f"replay: orderwire sim replay {shlex.quote(scenario)} --seed {seed}{chosen}"
        f"   ({_revision()}, Python {python})"
    )


@cache
def _revision() -> str:
    """Return the commit of the working copy this runs from, else the version of the package."""
    for folder in Path(__file__).resolve().parents:
        git = folder / ".git"
        if git.is_dir():
            return f"commit {_head(git) or 'unknown'}"
    return f"orderwire {release()}"


def _head(git: Path) -> str:
    """Return the short hash of HEAD, or an empty string when it cannot be read."""
    try:
        head = (git / "HEAD").read_text().strip()
        if not head.startswith("ref: "):
            return head[:7]
        name = head.removeprefix("ref: ")
        loose = git / name
        if loose.exists():
            return loose.read_text().strip()[:7]
        for line in (git / "packed-refs").read_text().splitlines():
            if line.endswith(f" {name}"):
                return line[:7]
    except OSError:
        pass
    return ""


class ReplayedInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The result of replaying recorded inputs through a core."""

    protocol: str
    me: int
    inputs: int
    malformed: int
    """Received PDUs that the codec or the core rejected, as in the recorded run."""
    refused: int
    """Commands that the core rejected, as in the recorded run."""
    indications: list[tuple[int, OrderingIndication]]
    """Pairs of the core's local time in ns and the indication."""
    sends: int

    def counts(self) -> dict[str, int]:
        """Return the number of indications of each kind."""
        return dict(Counter(type(indication).__name__ for _, indication in self.indications))


def _messages_v2(payload: bytes, stamp: int) -> list[Message]:
    """Return the messages of a burst of release 0.2.0, or none for another payload."""
    if payload[:2] != b"\x80\x00":
        return []
    try:
        count, age = struct.unpack_from("<HI", payload, 2)
        table = [struct.unpack_from("<IH", payload, 8 + 6 * index) for index in range(count)]
        data = struct.unpack("".join(f"{size}s" for _, size in table), payload[8 + 6 * count :])
    except struct.error as error:
        raise RemoteProtocolError(f"invalid burst: {error}") from None
    return [(index, stamp - age + table[index][0], [each]) for index, each in enumerate(data)]


def replay_inputs(lines: Iterable[bytes]) -> ReplayedInputs:
    """Feed recorded inputs to a new core. Raises ValueError for an invalid recording."""
    header, inputs = read_inputs(lines)
    if header.family != FAMILY:
        raise ValueError(f"recorded inputs of family {header.family!r}, expected {FAMILY!r}")
    settings = parsed(
        msgspec.json.Decoder(OrderingSettings).decode,
        header.settings,
        "line 1: invalid ordering settings",
        ValueError,
    )
    try:
        entry = catalog_entry(header.protocol)
    except LocalProtocolError as error:
        raise ValueError(f"line 1: {error}") from None
    if not 0 <= header.me < settings.members:
        raise ValueError(f"line 1: process {header.me} in a group of {settings.members}")
    me = ProcessId(header.me)
    core, codec = create_core(entry, me, settings), entry.codec(me, settings)
    decode_command: Callable[[msgspec.Raw], OrderingCommand] = msgspec.json.Decoder(
        OrderingCommand
    ).decode
    indications: list[tuple[int, OrderingIndication]] = []
    count = sends = malformed = refused = 0
    for record in inputs:
        count += 1
        now = Instant(record.now)
        effects: Effects
        given: object = None
        if isinstance(record, Received):
            try:
                given = codec.decode(record.data)
                effects = core.receive(ProcessId(record.source), given, now)
            except RemoteProtocolError:
                malformed += 1
                continue
        elif isinstance(record, Submitted):
            try:
                given = command = decode_command(record.command)
                effects = core.submit(command, now)
            except LocalProtocolError:
                refused += 1
                continue
            except UNREADABLE as error:
                raise ValueError(
                    f"line {count + 1} is not a valid {FAMILY} command: {error}"
                ) from None
        elif isinstance(record, Woken):
            effects = core.wake(now)
        else:
            assert_never(record)
        for effect in effects:
            if not isinstance(effect, Indicate):
                sends += 1
                continue
            whole = effect.indication
            payload = getattr(whole if isinstance(whole, Delivered) else given, "payload", b"")
            if isinstance(whole, Discarded) and len(payload) != whole.payload_bytes:
                payload = b""  # it is not the PDU that was just received
            read = _messages_v2 if header.version == BURSTS_VERSION else messages_of
            try:
                messages = read(payload, whole.stamp) if payload and header.version > 1 else []
            except RemoteProtocolError:
                malformed += 1
                continue
            parts = [part for part, _, _ in split(whole, messages, settings.lifetime_ns)]
            indications += [(now, part) for part in parts or [whole]]
    return ReplayedInputs(
        protocol=header.protocol,
        me=me,
        inputs=count,
        malformed=malformed,
        refused=refused,
        indications=indications,
        sends=sends,
    )
