"""Large payloads in anonymous shared memory, for members on one host.  Decision 0143.

A slot is a sealed `memfd` that holds one payload at a time. It has no name, so the kernel frees it
when the last process that maps it ends.
"""

import asyncio
import ctypes
import fcntl
import itertools
import mmap
import os
import sys
from collections.abc import Iterable
from typing import Protocol

from orderwire.base import RemoteProtocolError
from orderwire.net.fork import close_on_fork
from orderwire.net.mapping import map_read_only

POOL_BYTES_MAX = 256 << 20
SLOTS_MAX = 64
"""Limits of one writing participant's pool. Beyond them, payloads are copied through the socket."""
HELD_BYTES_MAX = POOL_BYTES_MAX // 4
HELD_SLOTS_MAX = SLOTS_MAX // 4
"""A reader that holds more gets copies, so that it cannot take the pool from other readers."""
RELEASE_BYTES = 2 << 20
RELEASE_SLOTS = HELD_SLOTS_MAX // 2
"""A reader returns slots unprompted once it has borrowed this much. That wakes the writer."""
SLOT_BYTES_MAX = 80 << 20
IDLE_S = 5.0
"""A slot that is not used during one such period is freed."""
ALIGNMENT = 64
"""Of a sample's data, for NumPy and vector instructions."""

_CLOEXEC_AND_SEALING = 1 | 2
_ADD_SEALS, _GET_SEALS = 1033, 1034
_SEAL_SHRINK = 2
_SEALS = 1 | _SEAL_SHRINK | 4 | 16
"""No more seals, no shrinking, no growing, and no writing except through the existing mapping."""


class MemorySlot(mmap.mmap):
    """The writer's mapping of a slot."""

    __slots__ = ("addressees", "audience", "borrowers", "descriptor", "number", "offset", "used")

    number: int
    descriptor: int
    audience: set["Borrower"]
    """The links that have received the descriptor, and so can read every later payload too."""
    addressees: frozenset["Borrower"]
    """The links that may map it. It never grows, because the ends of earlier payloads remain."""
    borrowers: set["Borrower"]
    """The links that were sent the current payload and have not released it."""
    offset: int
    used: bool


class Borrower(Protocol):
    """The link to a member that maps slots."""

    borrowed: dict[int, MemorySlot]

    def retire(self, slot: MemorySlot) -> None:
        """Tell the member to unmap a slot once it has no views of it."""


def is_viewed(
    mappings: dict[int, MemorySlot] | dict[int, mmap.mmap], number: int, owners: int
) -> bool:
    """Whether a `memoryview` of a mapping exists, given the number of other references to it."""
    return sys.getrefcount(mappings[number]) > owners + 1


class Pool:
    """The slots that one endpoint writes to."""

    def __init__(self) -> None:
        self._slots: dict[int, MemorySlot] = {}
        """Apart from `borrowed` and views, nothing else may refer to a slot."""
        self._numbers = itertools.count()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def size(self) -> int:
        """Bytes in all slots."""
        return sum(map(len, self._slots.values()))

    def place(
        self, front: bytes, data: bytes | memoryview, readers: Iterable[Borrower]
    ) -> memoryview | None:
        """Copy a payload into a slot and return a view of it, or None if no slot is available."""
        addressees = frozenset([each for each in readers if _may_borrow(each)])
        if not addressees:
            return None
        size = _space_for(front, data)
        slot = self._reuse(size, addressees) or self._create(size)
        return None if slot is None else _fill(slot, front, data, addressees)

    def refill(
        self, front: bytes, data: bytes | memoryview, readers: list[Borrower]
    ) -> memoryview | None:
        """Like `place`, but only into a slot that all these readers have mapped and may borrow."""
        for each in readers:
            if not _may_borrow(each):
                return None
        addressees = frozenset(readers)
        slot = self._reuse(_space_for(front, data), addressees)
        if slot is None or slot.audience != addressees:
            return None
        return _fill(slot, front, data, addressees)

    def _is_free(self, number: int) -> bool:
        return not self._slots[number].borrowers and not is_viewed(self._slots, number, 1)

    def _reuse(self, size: int, addressees: frozenset[Borrower]) -> MemorySlot | None:
        slots = self._slots
        for number in slots:
            if (
                self._is_free(number)
                and size <= len(slots[number]) <= 2 * size
                and slots[number].audience <= addressees <= slots[number].addressees
            ):
                return slots[number]
        return None

    def _create(self, size: int) -> MemorySlot | None:
        step = 1 << size.bit_length() - 4
        size += step - size % step  # so that a slightly larger payload fits too
        free = [number for number in self._slots if self._is_free(number)]
        while len(self._slots) >= SLOTS_MAX or self.size + size > POOL_BYTES_MAX:
            if not free:
                return None
            self.discard(free.pop(0))
        try:
            slot = _new_slot(size)
        except OSError:  # no descriptors or memory, or a kernel before 5.1
            return None
        slot.number, slot.audience, slot.borrowers = next(self._numbers), set(), set()
        self._slots[slot.number] = slot
        if self._timer is None:
            self._timer = self._loop.call_later(IDLE_S, self._free_idle)
        return slot

    def discard(self, number: int) -> None:
        """Never write to a slot again. Its memory is freed when the last view of it is dropped."""
        if (slot := self._slots.pop(number, None)) is not None:
            os.close(slot.descriptor)
            slot.addressees = frozenset()
            for member in slot.audience:
                member.retire(slot)

    def forget(self, member: Borrower) -> None:
        """Discard the slots of a link that has ended: its process may still have views of them."""
        for number in [number for number, slot in self._slots.items() if member in slot.audience]:
            self.discard(number)

    def close(self) -> None:
        """Discard all slots."""
        if self._timer is not None:
            self._timer.cancel()
        for number in list(self._slots):
            self.discard(number)

    def _free_idle(self) -> None:
        for number in list(self._slots):
            if self._slots[number].used or not self._is_free(number):
                self._slots[number].used = False
            else:
                self.discard(number)
        self._timer = self._loop.call_later(IDLE_S, self._free_idle) if self._slots else None


def _space_for(front: bytes, data: bytes | memoryview) -> int:
    return -len(front) % ALIGNMENT + len(front) + len(data)


def _fill(
    slot: MemorySlot, front: bytes, data: bytes | memoryview, addressees: frozenset[Borrower]
) -> memoryview:
    end = _space_for(front, data)
    start = end - len(data)
    offset = start - len(front)
    slot.addressees, slot.offset, slot.used = addressees, offset, True
    view = memoryview(slot)
    view[offset:start], view[start:end] = front, data
    return view[offset:end].toreadonly()


def _may_borrow(member: Borrower) -> bool:
    held, size = member.borrowed, 0
    for slot in held.values():
        size += len(slot)
    return len(held) < HELD_SLOTS_MAX and size < HELD_BYTES_MAX


def _memfd() -> int:
    """Python builds for old C libraries have no `os.memfd_create`."""
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor: int = -1 if create is None else create(b"orderwire", _CLOEXEC_AND_SEALING)
    if descriptor < 0:
        raise OSError("memfd_create failed")
    return descriptor


def _new_slot(size: int) -> MemorySlot:
    descriptor = _memfd()
    try:
        os.posix_fallocate(descriptor, 0, size)  # type: ignore[attr-defined,unused-ignore]
        slot = MemorySlot(descriptor, size, mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0))
        fcntl.fcntl(descriptor, _ADD_SEALS, _SEALS)
    except BaseException:
        os.close(descriptor)
        raise
    close_on_fork(descriptor)
    slot.descriptor = descriptor
    return slot


_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


os.register_at_fork(before=_count_fork)


class Mappings:
    """The slots of one writer that a reader has mapped. Methods raise RemoteProtocolError."""

    def __init__(self) -> None:
        self._mappings: dict[int, mmap.mmap] = {}
        self.borrowed: dict[int, int] = {}
        """The slots that have not been released, each with the count of forks at its arrival."""

    def add(self, number: int, descriptor: int) -> None:
        """Map a slot read-only, and close the descriptor."""
        try:
            if number in self._mappings or len(self._mappings) >= SLOTS_MAX:
                raise RemoteProtocolError(f"slot {number} is a duplicate or exceeds {SLOTS_MAX}")
            size = os.fstat(descriptor).st_size
            # Reading beyond the end of a file that has shrunk would kill this process.
            if not fcntl.fcntl(descriptor, _GET_SEALS) & _SEAL_SHRINK:
                raise RemoteProtocolError(f"slot {number} is not sealed")
            if not 0 < size <= SLOT_BYTES_MAX:
                raise RemoteProtocolError(f"slot of {size} bytes, expected 1 to {SLOT_BYTES_MAX}")
            self._mappings[number] = map_read_only(descriptor, size)
        except OSError as error:
            raise RemoteProtocolError(f"cannot map slot {number}: {error}") from None
        finally:
            os.close(descriptor)

    def view(self, number: int, offset: int, size: int) -> memoryview:
        """Return a payload. Its slot stays borrowed while any view of it exists."""
        mapping = self._mappings.get(number)
        if mapping is None or not offset < offset + size <= len(mapping):
            raise RemoteProtocolError(f"{size} bytes at {offset} are outside of slot {number}")
        self.borrowed.setdefault(number, _forks)
        return memoryview(mapping)[offset : offset + size]

    def is_release_due(self) -> bool:
        """Whether enough is borrowed to call `release` before the writer asks for a report."""
        size = 0
        for number in self.borrowed:
            size += len(self._mappings[number])
        return size >= RELEASE_BYTES or len(self.borrowed) >= RELEASE_SLOTS

    def remove(self, number: int) -> None:
        """Unmap a slot when its last view is dropped."""
        self._mappings.pop(number, None)
        self.borrowed.pop(number, None)

    def release(self) -> list[tuple[int, bool]]:
        """Return the borrowed slots without views, each with whether it may be overwritten.

        A child that was forked meanwhile may have inherited a view.
        """
        done = [number for number in self.borrowed if not is_viewed(self._mappings, number, 1)]
        return [(number, self.borrowed.pop(number) == _forks) for number in done]
