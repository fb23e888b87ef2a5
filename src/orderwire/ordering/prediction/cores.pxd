cimport cython
from libc.stdint cimport int64_t

from orderwire.ordering.prediction.base cimport Addressees, Predictor

cdef Py_ssize_t _CAUSE_BYTES_MAX

cdef class ClockedPredictor(Predictor):
    cdef object _clock

    @cython.locals(before=int64_t, highest=int64_t)
    cdef _stamp_send(self, int64_t now)

    @cython.locals(highest=int64_t)
    cdef _stamp_delivery(self, int64_t now)

cdef class UnorderedPredictor(ClockedPredictor):
    cdef object _is_duplicate

    cpdef list send(self, Addressees to, int64_t now)
    cdef bint _accept(self, source, int64_t now) except -1

cdef class FifoPredictor(ClockedPredictor):
    cdef object _core

    cpdef Py_ssize_t plain_bytes(self, Addressees to, int64_t now) except -1

    @cython.locals(sent=list, previous=list, controls=list)
    cpdef list send(self, Addressees to, int64_t now)

    @cython.locals(sequence=int64_t, age=int64_t, incarnation=int64_t)
    cdef bint _accept(self, source, int64_t now) except -1

cdef class CausalPredictor(Predictor):
    cdef object _core, _known, _decode, _me_bit
    cdef dict _held, _entries, _floors
    cdef list _blocked
    cdef int64_t _dead_after

    @cython.locals(before=int64_t)
    cpdef Py_ssize_t plain_bytes(self, Addressees to, int64_t now) except -1

    @cython.locals(before=int64_t, highest=int64_t, stamp=int64_t, causes=list)
    cpdef list send(self, Addressees to, int64_t now)

    @cython.locals(sole=tuple, group=tuple, causes=list, stamp=int64_t, dead=int64_t)
    cdef list _plain_causes(self, remote, int64_t now)

    @cython.locals(delivered=list, blocked=list, causes=list, highest=int64_t)
    cdef bint _accept(self, source, int64_t now) except -1

    @cython.locals(count=int64_t, _=int64_t, sender=int64_t, age=int64_t, causes=list, repeats=bint)
    cdef list _read_plain_causes(self)

    @cython.locals(sender=Py_ssize_t)
    cdef bint _are_settled(self, list causes, list delivered, int64_t now) except -1

    @cython.locals(mine=tuple, continues=bint)
    cdef _merge_plain(self, source, list causes)
