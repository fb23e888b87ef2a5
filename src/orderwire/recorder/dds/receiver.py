"""Recovers what Cyclone DDS does not tell a reader: sequence numbers, byte order and key hashes.

They are only in the RTPS packet. Cyclone passes that packet to a type's `from_ser` operation, in
its receive thread. The replacement here appends a trailer to the sample, which `_take` removes.
The layouts are common to all of `versions.LAYOUTS`; `fast_path.pxd` repeats them.

That thread holds the remote writer's lock while it waits for the GIL. A function of the package's
`_clayer` keeps the GIL, so one that needs this lock must not be called.
"""

import ctypes
import struct
import sys
import threading
import time
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from ctypes import c_int, c_int64, c_size_t, c_void_p
from functools import partial
from typing import Any, TypeAlias

from orderwire.base.caches import trim
from orderwire.recorder.dds import fast_path
from orderwire.recorder.dds.endpoints import Profile, handle_of, writer_id
from orderwire.recorder.dds.versions import VERSION, installed_layout

DEPARTED_MAX = 8_192
"""Writers whose last sequence number is remembered after they have left, in case they return."""
HISTORY_S = 10.0
"""How long after a writer's first sample its transient-local history may still arrive."""
BUSY_S = 0.002
"""The CPU time after which the event loop yields, and also its longest yield."""
YIELD_S = 0.00005
"""One step of a yield."""
OPERATIONS = 17
"""Pointers in `struct ddsi_serdata_ops`."""
CONTEXT = 4
"""Further pointers in a copy of it, for the fast path."""
TAKE_MAX = 8_192
"""Samples per call of `_take`."""
ANY_STATE = 127
TRAILER = struct.Struct("=16s24pqqq")

Label: TypeAlias = tuple[bytes, bytes, int, int, int]
"""A trailer: the writer's id, the key hash if any, the sequence number, and the writer's `arrived`
and `missing` at that time."""
Taken: TypeAlias = tuple[bytes, int, int, Label]
"""A sample's data, its writer's handle, its source timestamp and its label."""

_FROM_SER = 2
_FROM_SER_IOV = 3
_FROM_KEYHASH = 4
_KEY_ONLY = 1
"""SDK_KEY."""
_FRAGMENT = struct.Struct("P16xHHH")
"""`struct ddsi_rdata`: its message, and the offsets of the submessage, payload and key hash."""
_PACKET_AT = 48
"""The size of `struct ddsi_rmsg`, which the packet follows."""
_PREFIX = struct.Struct("8x12s")
_SUBMESSAGE = struct.Struct("=12x4siI")
"""The writer's id and sequence number in DATA and DATA_FRAG, already in the host's byte order."""
_BUFFER = struct.Struct("PN")
_ONE_BUFFER = 1
"""The length of the vector that `from_ser_iov` gets."""
_HASH = struct.Struct("I")
_HASH_AT = 8
_DATA_AT = 64
_KEY_AT = 80
"""Offsets in `struct ddspy_serdata`."""
_BASE_HASH_AT = 16
"""The offset of serdata_basehash in `struct ddsi_sertype`."""
_KEY_BYTES = 16
_INFO = struct.Struct("=12x?3xq40x")
"""`dds_sample_info_t`: valid_data and source_timestamp."""
_GUID = struct.Struct("=4I")
_SLOT_PAIRS = 32_749
"""Size of the table in which the fast path finds a writer. Two writers can have one index."""
_DESERIALISE = c_void_p, c_void_p, c_int, c_void_p, c_size_t
_OTHER_LAYOUT = (
    f"cyclonedds has an unknown memory layout; install cyclonedds {VERSION} from its "
    "wheel, or build it as docs/guides/install.md describes"
)
_EMPTY_KEY = ctypes.create_string_buffer(b"\0\1\0\0", 8)


def sequence_of(sample: Taken) -> int:
    """Return a sample's sequence number."""
    _, _, _, (_, _, sequence, _, _) = sample
    return sequence


class RemoteWriter(ctypes.Structure):
    """The counters of one DDS writer's received samples. The receive thread updates them."""

    _fields_ = (
        ("guid", ctypes.c_uint32 * 4),
        ("sequence", c_int64),  # the highest so far
        ("with_data", c_int64),  # the same, without disposals
        ("arrived", c_int64),  # samples with data
        ("missing", c_int64),  # skipped numbers that no disposal explains
        ("disposals", c_int64),  # those of its topic, at `sequence`
    )

    def start(self, guid: bytes, sequence: int, history_s: float) -> None:
        """Prepare for the first sample, which has this number."""
        first, second, third, entity = self.guid = _GUID.unpack(guid)
        self.slot = 2 * ((first ^ second ^ third ^ entity) % _SLOT_PAIRS)
        self.sequence = self.with_data = sequence - 1
        self.arrived = self.missing = self.disposals = 0
        self.accounted = 0
        """How many of `arrived` have been taken or have expired."""
        self._first = sequence
        self._reported = 0
        """How many of `missing` have been reported as lost, or excused."""
        self._first_ns = time.time_ns()
        self._history_until_s = time.monotonic() + history_s

    def newly_lost(self, missing: int, timestamp: int) -> int:
        """Return how many of a sample's `missing` no other sample has reported."""
        if missing <= self._reported:
            return 0
        lost = missing - self._reported
        self._reported = missing
        is_history = timestamp <= self._first_ns and time.monotonic() < self._history_until_s
        return 0 if is_history else lost

    def resume(self, label: Label, last: int) -> None:
        """Count from this sample on, given that the numbers up to `last` are accounted for."""
        _, _, sequence, arrived, missing = label
        unreported = max(0, self._first - last - 1) + missing - self._reported
        self._reported = missing - max(0, min(unreported, sequence - last - 1))
        self.accounted = arrived - 1


class WriterCounters:
    """The remote writers of one participant. Only its own receive threads may update them."""

    def __init__(self) -> None:
        self.writers: dict[bytes, RemoteWriter] = {}
        self.slots = (c_void_p * (2 * _SLOT_PAIRS))()
        """The fast path's table of writers' addresses, with two entries per hash value."""
        self._spare: list[RemoteWriter] = []
        """Those of forgotten writers. They are reused, because a slot may still point to them."""

    def add(self, guid: bytes, sequence: int, history_s: float) -> RemoteWriter:
        """Return new counters for a writer whose first sample has this number."""
        writer = self._spare.pop() if self._spare else RemoteWriter()
        writer.start(guid, sequence, history_s)
        self.writers[guid] = writer
        return writer

    def remove(self, guid: bytes) -> bool:
        """Forget a writer, and return whether it had counters."""
        if (writer := self.writers.pop(guid, None)) is None:
            return False
        writer.guid = 0, 0, 0, 0
        self._spare.append(writer)
        return True


class Disposals:
    """Counts each topic's disposals with only a key hash, whose writer and number are not passed.

    A counter belongs to a sertype, so the next topic of that type reuses it. Topics without a key
    have no disposals, and share one.
    """

    def __init__(self) -> None:
        self._keyless = c_int64()
        self._used: dict[tuple[str, str], c_int64] = {}
        self._unused: dict[str, list[c_int64]] = defaultdict(list)

    def counter(self, profile: Profile) -> c_int64:
        """Return the counter of a topic and type."""
        if not profile.keyed:
            return self._keyless
        key = profile.topic, profile.type_name
        if key not in self._used:
            unused = self._unused[profile.type_name]
            self._used[key] = unused.pop() if unused else c_int64()
        return self._used[key]

    def has_any(self, profile: Profile) -> bool:
        """Return whether a topic may have had a disposal."""
        return bool(self._used.get((profile.topic, profile.type_name)))

    def release(self, profile: Profile) -> None:
        """Record that the last reader or writer of a topic and type is deleted."""
        if (counter := self._used.pop((profile.topic, profile.type_name), None)) is not None:
            self._unused[profile.type_name].append(counter)


class DdsReceiver:
    """Follows each writer's sequence numbers, also from one `DdsNode` to the next."""

    def __init__(self) -> None:
        """Allocate the tables. Raises OSError if Cyclone's structures may have another layout."""
        self.layout = installed_layout()
        if (ctypes.sizeof(c_void_p), sys.byteorder) != (8, "little"):
            raise OSError("the DDS bridge needs a 64-bit little-endian system")
        self.disposals = Disposals()
        self.on_forget: Callable[[str], None] = lambda _: None
        """Receives the GUID of a departed writer whose numbers are no longer remembered."""
        self.counters = WriterCounters()
        """Those of the present participant."""
        self._settled: dict[bytes, int] = {}
        """For writers whose counters do not show it: the last number that is accounted for."""
        self._present: set[str] = set()
        self._departed: OrderedDict[str, None] = OrderedDict()
        """The GUIDs of the writers that have left, oldest first."""
        self._serdata = (c_void_p * TAKE_MAX)()
        self._infos = ctypes.create_string_buffer(_INFO.size * TAKE_MAX)
        self.layout_problem = ""
        """Set by the receive thread if Cyclone's structures differ. `_take` then raises it."""
        self._memory = memoryview((ctypes.c_char * sys.maxsize).from_address(0)).cast("B")
        """The address space. `struct` reads it several times faster than ctypes."""
        self._thread = threading.local()
        self._arrived = False
        """Set by the receive thread for each sample, so that a yield can tell when it is idle."""
        self._cpu_s = 0.0
        """The event loop's CPU time at the last `yield_if_busy`."""

    def install(
        self,
        library: Any,
        operations: Any,
        counters: WriterCounters,
        disposals: c_int64,
        *,
        instances: bool,
        gaps: bool,
    ) -> tuple[Any, ...]:
        """Change a copy of a type's operations, and return the callbacks, which must stay alive.

        With `instances`, Cyclone gets each sample's key hash as its key, or else its writer. With
        `gaps`, a writer's history lacks the samples that later ones with their key have replaced.
        """
        memory = self._memory
        thread = self._thread
        writers = counters.writers
        slots = counters.slots
        original = operations[_FROM_SER]
        copy = ctypes.PYFUNCTYPE(*_DESERIALISE)(original)
        copy_vector = ctypes.PYFUNCTYPE(c_void_p, c_void_p, c_int, c_size_t, c_void_p, c_size_t)(
            operations[_FROM_SER_IOV]
        )
        resize = ctypes.PYFUNCTYPE(c_void_p, c_void_p, c_size_t)(("dds_realloc", library))

        def set_key(sertype: int, serdata: int, key: bytes) -> None:
            address = resize(_BUFFER.unpack_from(memory, serdata + _KEY_AT)[0], _KEY_BYTES)
            memory[address : address + _KEY_BYTES] = key
            _BUFFER.pack_into(memory, serdata + _KEY_AT, address, _KEY_BYTES)
            # One key in many topics must not have one hash; see `sertypes`.
            [base_hash] = _HASH.unpack_from(memory, sertype + _BASE_HASH_AT)
            _HASH.pack_into(memory, serdata + _HASH_AT, base_hash ^ zlib.crc32(key))

        def from_ser(sertype: int, kind: int, fragment: int, size: int) -> int | None:
            if not thread.__dict__:  # otherwise every call creates and deletes a thread state
                thread.state = ctypes.pythonapi.PyGILState_Ensure()
            self._arrived = True
            serdata: int | None = copy(sertype, kind, fragment, size + TRAILER.size)
            if serdata is None:
                return None
            data, length = _BUFFER.unpack_from(memory, serdata + _DATA_AT)
            if length != size + TRAILER.size:
                self.layout_problem = _OTHER_LAYOUT
                return serdata
            packet, submessage, payload, key_at = _FRAGMENT.unpack_from(memory, fragment)
            packet += _PACKET_AT
            memory[data + 1] = memory[packet + payload + 1]  # the byte order
            entity, high, low = _SUBMESSAGE.unpack_from(memory, packet + submessage)
            guid = _PREFIX.unpack_from(memory, packet)[0] + entity
            sequence = high << 32 | low
            if (writer := writers.get(guid)) is None:
                writer = counters.add(guid, sequence, HISTORY_S if gaps else 0)
            if slots[writer.slot] != (address := ctypes.addressof(writer)):
                slots[writer.slot + 1] = slots[writer.slot]
                slots[writer.slot] = address
            if sequence >= writer.sequence:
                if (skipped := sequence - writer.sequence - 1) > 0:
                    # The topic may have got another counter while the writer was away.
                    disposed = max(0, disposals.value - writer.disposals)
                    writer.missing += max(0, skipped - disposed)
                writer.sequence = sequence
                writer.disposals = disposals.value
                if kind != _KEY_ONLY and sequence > writer.with_data:
                    writer.with_data = sequence
                    writer.arrived += 1
            key = bytes(memory[packet + key_at : packet + key_at + _KEY_BYTES]) if key_at else b""
            label = guid, key, sequence, writer.arrived, writer.missing
            TRAILER.pack_into(memory, data + size, *label)
            if instances:
                set_key(sertype, serdata, key or guid)
            return serdata

        def from_keyhash(sertype: int, key_at: int) -> int | None:
            disposals.value += 1
            size = len(_EMPTY_KEY)
            vector = _BUFFER.pack(ctypes.addressof(_EMPTY_KEY), size)
            serdata: int | None = copy_vector(sertype, _KEY_ONLY, _ONE_BUFFER, vector, size)
            if serdata is not None and instances:
                set_key(sertype, serdata, bytes(memory[key_at : key_at + _KEY_BYTES]))
            return serdata

        callbacks = {
            _FROM_SER: ctypes.CFUNCTYPE(*_DESERIALISE)(from_ser),
            _FROM_KEYHASH: ctypes.CFUNCTYPE(c_void_p, c_void_p, c_void_p)(from_keyhash),
        }
        for index, callback in callbacks.items():
            operations[index] = ctypes.cast(callback, c_void_p)
        if fast_path.IS_AVAILABLE and not instances:
            tables = ctypes.addressof(slots), ctypes.addressof(disposals)
            operations[OPERATIONS:] = original, operations[_FROM_SER], *tables
            operations[_FROM_SER] = fast_path.from_ser_address()
        return tuple(callbacks.values())

    def take_over(self, counters: WriterCounters) -> None:
        """Continue with the counters of a new participant. `settle` the writers that are read."""
        for guid in self._departed:
            if number := self.last_number(writer_id(guid)):
                self._settled[writer_id(guid)] = number
        self.counters = counters

    def knows(self, guid: bytes) -> bool:
        """Return whether a writer has had a sample, or has been settled."""
        return guid in self._settled or guid in self.counters.writers

    def last_number(self, guid: bytes) -> int:
        """Return a writer's highest number that has arrived or is accounted for, or 0."""
        writer = self.counters.writers.get(guid)
        return max(self._settled.get(guid, 0), writer.sequence if writer else 0)

    def settle(self, guid: bytes, number: int) -> None:
        """Record that a writer's samples up to this number are forwarded or counted as lost."""
        self._settled[guid] = max(number, self._settled.get(guid, 0))

    def resume(self, label: Label) -> RemoteWriter | None:
        """Return the writer of a sample that is forwarded, with its counters up to date."""
        guid = label[0]
        writer = self.counters.writers.get(guid)
        if writer is not None and (last := self._settled.pop(guid, None)) is not None:
            writer.resume(label, last)
        return writer

    def set_present(self, guid: str, is_present: bool) -> None:
        """Record that a writer has appeared or left."""
        if is_present:
            self._present.add(guid)
            self._departed.pop(guid, None)
            return
        self._present.discard(guid)
        self._departed[guid] = None
        for oldest, _ in trim(self._departed, DEPARTED_MAX):
            was_settled = self._settled.pop(writer_id(oldest), None) is not None
            if self.counters.remove(writer_id(oldest)) or was_settled:
                self.on_forget(oldest)

    def retire_all(self) -> None:
        """Record that the node has closed, so that no writer is known to be present."""
        self._departed.update(dict.fromkeys(self._present))
        self._present.clear()

    def writer(self, guid: bytes) -> RemoteWriter | None:
        """Return the writer with this id, if anything has arrived and it is not settled."""
        return None if guid in self._settled else self.counters.writers.get(guid)

    def yield_if_busy(self) -> None:
        """Let the receive thread catch up: a busy thread passes on the GIL only every 5 ms."""
        before_s = self._cpu_s
        self._cpu_s = time.thread_time()
        if self._cpu_s - before_s > BUSY_S:
            end = time.monotonic() + BUSY_S
            self._arrived = True
            while self._arrived and time.monotonic() < end:
                self._arrived = False
                time.sleep(YIELD_S)

    def taker(self, library: Any) -> Callable[[int], list[Taken]]:
        """Return a function that removes a reader's samples, and returns those with data.

        That function raises OSError. `library` is a `ctypes.PyDLL`, because releasing the GIL for
        each sample is slow.
        """
        functions = library.dds_takecdr, library.ddsi_serdata_unref
        if not fast_path.IS_AVAILABLE:
            return partial(self._take, *functions)
        take_at, free_at = (c_size_t.from_buffer(each).value for each in functions)
        arrays = ctypes.addressof(self._serdata), ctypes.addressof(self._infos)
        return partial(fast_path.take, self, take_at, free_at, *arrays)

    def _take(self, take: Any, free: Any, reader: int) -> list[Taken]:
        count = max(0, take(reader, self._serdata, TAKE_MAX, self._infos, ANY_STATE))
        if self.layout_problem:
            raise OSError(self.layout_problem)
        memory = self._memory
        read_buffer = _BUFFER.unpack_from
        read_label = TRAILER.unpack_from
        label_size = TRAILER.size
        pointers: list[Any] = self._serdata[:count]
        infos = _INFO.iter_unpack(self._infos)
        taken: list[Taken] = []
        for serdata, (has_data, timestamp) in zip(pointers, infos, strict=False):
            if has_data:
                start, size = read_buffer(memory, serdata + _DATA_AT)
                end = start + size - label_size
                data = memory[start:end].tobytes()
                label = read_label(memory, end)
                taken.append((data, handle_of(label[0]), timestamp, label))
            free(serdata)
        return taken
