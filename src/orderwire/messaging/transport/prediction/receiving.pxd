cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.transport.prediction.state cimport LaneBase, LinkState

cdef int _DATA, _LONG, _COUNTED, _POLL
cdef Py_ssize_t _HEAD_BYTES, _COUNTS_BYTES, _LENGTH_BYTES
cdef object _unpack_head, _unpack_counts

@cython.final
cdef class ReceivePredictor:
    cdef object _clock, _monotonic_ns, _dispatch, _touched, _polled, _failed
    cdef bint _is_done

    @cython.locals(origin_ns=int64_t, elapsed=int64_t, now=int64_t)
    cpdef bint receive_local(self, LinkState link, data) except -1

    @cython.locals(lane=LaneBase, size=Py_ssize_t, end=Py_ssize_t, at=Py_ssize_t, length=Py_ssize_t, kind=int, flags=int, count=int)
    cpdef bint receive(self, LinkState link, data, arrived, bint is_local) except -1

cdef bint _owes_response(LinkState link, LaneBase lane, int64_t now) except -1
