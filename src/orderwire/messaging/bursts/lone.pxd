cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.transport.prediction.sending cimport SendPredictor
from orderwire.messaging.transport.prediction.state cimport HostState
from orderwire.messaging.causal.core.bursts cimport BurstCursor
from orderwire.messaging.causal.core.prediction.base cimport Addressees, Encoder, Predictor
from orderwire.messaging.bursts.holes cimport HoleCheck, HoleTally

cdef Py_ssize_t _LARGE_BYTES, _FRONT_BYTES, _ENTRY_BYTES_MAX
cdef dict _NO_ROUTES
cdef tuple _FIELD_FLAGS

@cython.final
cdef class LoneSender:
    cdef readonly int64_t predicted
    cdef public object trace
    cdef Predictor _predictor
    cdef readonly SendPredictor lanes
    cdef dict _full_readers
    cdef Encoder _table
    cdef HostState _host
    cdef object _counters, _channel

    @cython.locals(control_bytes=Py_ssize_t)
    cdef Addressees direct_addressees(self, destinations, Py_ssize_t size, int64_t now, int64_t elapsed)

    @cython.locals(parts=list, index=Py_ssize_t, flags=int, flag=int, sizes=bytes)
    cdef send_directly(self, tuple fields, Addressees to, int64_t now)

    cdef _share(self, list parts, Addressees to)

    @cython.locals(before=int64_t, control=bytes, pdu=bytes, index=Py_ssize_t, control_bytes=Py_ssize_t)
    cdef Py_ssize_t _send(self, list parts, shared, Addressees to, int64_t samples, int64_t data_bytes, int64_t now, bint direct) except -1

    cpdef send(self, list parts, destinations, int64_t samples, int64_t data_bytes, int64_t now)

@cython.locals(size=Py_ssize_t)
cdef Py_ssize_t _size_of(list parts) except -1

@cython.final
cdef class LoneReceiver:
    cdef readonly int64_t predicted
    cdef public object direct_after
    cdef Predictor _predictor
    cdef dict _routes
    cdef HoleCheck _holes
    cdef set _holders
    cdef HostState _host
    cdef object _clock, _names, _counters, _before_input, _postponed, _holding
    cdef object _by_name, _observe

    @cython.locals(size=Py_ssize_t, at=Py_ssize_t, front=bytes, stamp=int64_t, payload=object)
    cpdef bint on_pdu(self, source, data, arrived) except -1

    @cython.locals(routes=dict)
    cdef _route(self, source, bytes field)

    @cython.locals(cursor=BurstCursor, tally=HoleTally, viewed=bint)
    cdef bint _deliver(self, source, int64_t number, int64_t stamp, now, payload) except -1
