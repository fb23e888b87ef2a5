cimport cython

cdef class TotalMemberBase:
    cdef public object core, counters, malformed, limits, clock, now, trace, on_silent
    cdef public object next_number, packs
    cdef public bint _closed
    cdef object _codec, _indicate, _port, _loop, _timer, _queue, _space_available, _requested_at
    cdef dict _unresponsive_ns
    cdef Py_ssize_t _queue_bytes
    cdef bint _settling, _turn

    cpdef _settle(self)

    @cython.locals(size=Py_ssize_t, pack=list)
    cdef _feed(self)

    cdef _apply(self, effects)
    cdef _broadcast(self, port, pdu)
