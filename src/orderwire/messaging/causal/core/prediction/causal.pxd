cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.causal.core.prediction.base cimport Addressees, Predictor
from orderwire.messaging.causal.core.prediction.entries cimport EntryTable

cdef Py_ssize_t _ENTRY_BYTES_MAX

# Sets of members, and the operands of their shifts, are objects: a group may exceed 64 members.

cdef class CausalPredictor(Predictor):
    cdef object _core, _known, _me_bit
    cdef dict _held, _entries, _floors
    cdef list _blocked
    cdef EntryTable _table
    cdef int64_t _dead_after

    @cython.locals(size=Py_ssize_t, group=tuple)
    cpdef Py_ssize_t plain_bytes(self, Addressees to, int64_t now) except -1

    @cython.locals(sole=tuple)
    cdef int64_t _sole_stamp(self, Addressees to) except -2

    @cython.locals(before=int64_t, highest=int64_t, dead=int64_t, previous=int64_t, entry=tuple)
    cpdef list send(self, Addressees to, int64_t now)

    @cython.locals(newer=int64_t, stamp=int64_t, sender=int64_t, is_single=bint)
    cdef _write_listed(self, list listed)

    @cython.locals(waits=bint)
    cdef _write_waits(self, peer, list causes, list listed)

    @cython.locals(list_bytes=Py_ssize_t, index=Py_ssize_t)
    cdef _write_marks(self, list marks, Py_ssize_t mask_bytes)

    @cython.locals(stamp=int64_t)
    cdef _write_causes(self, list causes)

    @cython.locals(delivered=list, blocked=list, count=int64_t, highest=int64_t)
    cdef bint _accept(self, source, int64_t now) except -1

    @cython.locals(count=int64_t, _=int64_t, head=int64_t, age=int64_t, sender=int64_t, last_sender=int64_t, stamp=int64_t)
    cdef list _read_listed(self)

    @cython.locals(member=object)
    cdef _read_member(self)

    @cython.locals(start=Py_ssize_t, head=object)
    cdef _read_set(self)

    cdef int _read_byte(self) except -1

    @cython.locals(first=Py_ssize_t, byte=int, bit=int, index=int64_t, _=object)
    cdef list _read_marks(self, list listed)

    @cython.locals(_=int64_t, sender=int64_t, age=int64_t)
    cdef list _read_causes(self, int64_t count)

    @cython.locals(sender=Py_ssize_t)
    cdef bint _are_settled(self, list causes, list delivered, int64_t now) except -1

    @cython.locals(mine=tuple, entry=tuple, continues=bint)
    cdef _merge(self, source, list listed, list unlisted)

cdef bint _are_shared(list causes, remote) except -1

@cython.locals(at=Py_ssize_t)
cdef _insert_covered(list group, stamp)

cdef Py_ssize_t _varint_bytes(Py_ssize_t value) except -1
