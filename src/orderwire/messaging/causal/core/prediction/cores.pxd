cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.causal.core.prediction.base cimport Addressees, Predictor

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
