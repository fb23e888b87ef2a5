"""Uses what Cyclone DDS knows about its peers but offers no function for.

The offsets hold for all of `versions.LAYOUTS`. Those that depend on the platform or on build
options are found by their neighbours' contents, with reads that cannot crash.
"""

import contextlib
import ctypes
import os
import struct
from collections.abc import Collection, Iterator
from ctypes import c_char, c_int64, c_size_t, c_uint32, c_void_p
from typing import Any, NamedTuple

from orderwire.base import NS_PER_S
from orderwire.recorder.dds.versions import installed_layout

_WORD = struct.Struct("P")
_SEARCHED_WORDS = 512
_SEARCHES_MAX = 5
"""A search can fail while discovery enlarges the index."""
_LOG_MASK_AT = 16
"""The start of logconfig in `struct ddsi_domaingv`."""
_NEARBY_AT = 104
_FACTORY_DOMAIN_AT = 216
"""m_is_nearby_address_fn and gv in `struct ddsi_tran_factory`."""
_MUTEX_SIZES = (40, 48, 64)
"""On x86-64, aarch64 and macOS."""
_INDEX_BEFORE_FACTORY = 32
"""From entity_index to ddsi_tran_factories in `struct ddsi_domaingv`, without one mutex."""
_CONNECTIONS_MAX = 4
_WRITE_AT = 40
"""m_write_fn in `struct ddsi_tran_conn`."""
_GUID_AT = 4
_GUID_BYTES = 16
_ENTITY_DOMAIN_AT = 56
"""Offsets in `struct ddsi_entity_common`. A mutex precedes the second."""
_SHORTEST_LEASE_AT = 120
_OWN_LEASE_AT = 152
"""minl_auto and lease in `struct ddsi_proxy_participant`, without two mutexes."""
_LEASE = struct.Struct("88xqq")
"""tend and tdur in `struct ddsi_lease`."""
_NUMBER_BEFORE_QUEUE = 56
"""From last_seq to evq in `struct ddsi_proxy_writer`."""
_BUCKET = struct.Struct("I4xP")
"""`struct ddsrt_chh_bucket`: a bit for each following bucket with this hash, and an entry."""
_BUCKETS_MAX = 1 << 16
"""Of a domain that has just been created."""
_BUSY = 1
"""The entry of a bucket that is being changed."""
_ADDRESS_MAX = 1 << 56
_PIPE_BYTES = 4_096


class Lease(NamedTuple):
    """When a participant's last packet arrived, by `time.monotonic()`, and how long that lasts."""

    seen_s: float
    duration_s: float


class Internals:
    """The inside of one Cyclone domain. It must stay alive until the domain is deleted."""

    def __init__(self, library: Any, domain_at: int, own_id: bytes) -> None:
        """Raises `LookupError` if the layout is unknown. `own_id` is the participant's.

        `library` is a `ctypes.PyDLL`. An id is a GUID in the form of `receiver.writer_id`.
        """
        self._library = library
        self._domain_at = domain_at
        self._number_at = 0
        """The offset of the last sequence number in a remote writer; 0 until it is found."""
        library.ddsi_lookup_thread_state.restype = c_void_p
        index_slot, self._factory_slot, self._mutex_bytes = self._layout(own_id)
        self._queue_at = _word(index_slot + _WORD.size)
        self._table_at = _word(_word(index_slot))
        self._hash = ctypes.PYFUNCTYPE(c_uint32, c_void_p)(_word(self._table_at + _WORD.size))

    def _layout(self, own_id: bytes) -> tuple[int, int, int]:
        """Return where the domain points to its index and its transport, and a mutex's size."""
        for _ in range(_SEARCHES_MAX):
            for slot in filter(self._is_factory, _slots(self._domain_at)):
                for mutex_bytes in _MUTEX_SIZES:
                    index_slot = slot - _INDEX_BEFORE_FACTORY - mutex_bytes
                    if self._has_entity(index_slot, own_id, mutex_bytes):
                        return index_slot, slot, mutex_bytes
        raise LookupError("no index of entities")

    def _is_factory(self, slot: int) -> bool:
        with contextlib.suppress(OSError):
            return _checked_word(_checked_word(slot) + _FACTORY_DOMAIN_AT) == self._domain_at
        return False

    def _has_entity(self, index_slot: int, entity_id: bytes, mutex_bytes: int) -> bool:
        with contextlib.suppress(OSError):
            buckets_at = _checked_word(_checked_word(_checked_word(index_slot)))
            size = min(_checked_word(buckets_at) & 0xFFFF_FFFF, _BUCKETS_MAX)
            buckets = _checked(buckets_at + _WORD.size, size * _BUCKET.size)
            for _, entity in _BUCKET.iter_unpack(buckets):
                if entity > _BUSY and _checked(entity + _GUID_AT, _GUID_BYTES) == entity_id:
                    domain_at = _checked_word(entity + _ENTITY_DOMAIN_AT + mutex_bytes)
                    return domain_at == self._domain_at
        return False

    def stop_logging(self) -> None:
        """Keep the domain from logging anything."""
        c_uint32.from_address(self._domain_at + _LOG_MASK_AT).value = 0

    def nearby_function(self) -> c_void_p:
        """Return the variable with the transport's function that classifies a peer's address."""
        return c_void_p.from_address(_word(self._factory_slot) + _NEARBY_AT)

    def write_functions(self) -> list[c_void_p]:
        """Return the variables with the function that sends discovery, one per interface."""
        first_slot = self._factory_slot + installed_layout().connections_after_factory
        slots = _slots(first_slot)[:_CONNECTIONS_MAX]
        return [c_void_p.from_address(at + _WRITE_AT) for at in map(_word, slots) if at]

    def leases(self, participant_ids: Collection[bytes]) -> dict[bytes, Lease]:
        """Return the leases of those of these remote participants that are present."""
        found = {}
        with self._awake():
            for each in participant_ids:
                if not (entity := self._find(each)):
                    continue
                entity += 2 * self._mutex_bytes
                renewed_at = _word(entity + _SHORTEST_LEASE_AT)
                own_at = _word(entity + _OWN_LEASE_AT)
                if renewed_at and own_at:
                    end_ns, renewal_ns = _LEASE.unpack(ctypes.string_at(renewed_at, _LEASE.size))
                    _, duration_ns = _LEASE.unpack(ctypes.string_at(own_at, _LEASE.size))
                    found[each] = Lease((end_ns - renewal_ns) / NS_PER_S, duration_ns / NS_PER_S)
        return found

    def last_numbers(self, writer_ids: Collection[bytes]) -> dict[bytes, int]:
        """Return the highest sequence number that each present remote writer is known to have sent.

        A fragment or a heartbeat shows it, without a whole sample.
        """
        found = {}
        with self._awake():
            for each in writer_ids:
                if (entity := self._find(each)) and (offset := self._number_offset(entity)):
                    found[each] = c_int64.from_address(entity + offset).value
        return found

    def _number_offset(self, writer_at: int) -> int:
        if not self._number_at:
            with contextlib.suppress(OSError, StopIteration):
                slot = next(at for at in _slots(writer_at) if _checked_word(at) == self._queue_at)
                self._number_at = slot - writer_at - _NUMBER_BEFORE_QUEUE
        return self._number_at

    @contextlib.contextmanager
    def _awake(self) -> Iterator[None]:
        """Keep Cyclone from freeing any entity."""
        thread = c_void_p(self._library.ddsi_lookup_thread_state())
        self._library.ddsi_thread_state_awake(thread, c_void_p(self._domain_at))
        try:
            yield
        finally:
            self._library.ddsi_thread_state_asleep(thread)

    def _find(self, entity_id: bytes) -> int:
        """Return an entity's address, or 0. One that is being moved in the table may be missed."""
        buckets_at = _word(self._table_at)
        size = c_uint32.from_address(buckets_at).value

        def bucket(number: int) -> tuple[int, ...]:
            address = buckets_at + _WORD.size + number % size * _BUCKET.size
            return _BUCKET.unpack(ctypes.string_at(address, _BUCKET.size))

        home = self._hash(bytes(_GUID_AT) + entity_id)
        neighbours, _ = bucket(home)
        for distance in range(neighbours.bit_length()):
            _, entity = bucket(home + distance)
            if entity > _BUSY and ctypes.string_at(entity + _GUID_AT, _GUID_BYTES) == entity_id:
                return entity
        return 0


def _slots(address: int) -> range:
    return range(address, address + _SEARCHED_WORDS * _WORD.size, _WORD.size)


def _word(address: int) -> int:
    return c_size_t.from_address(address).value


def _checked_word(address: int) -> int:
    return int(_WORD.unpack(_checked(address, _WORD.size))[0])


def _checked(address: int, size: int) -> bytes:
    """Read memory through the kernel, which raises OSError for an invalid address."""
    if not 0 < address < _ADDRESS_MAX:
        raise OSError("invalid address")
    reading, writing = os.pipe()
    try:
        data = b""
        while len(data) < size:
            part = (c_char * min(size - len(data), _PIPE_BYTES)).from_address(address + len(data))
            data += os.read(reading, os.write(writing, part))
        return data
    finally:
        os.close(reading)
        os.close(writing)
