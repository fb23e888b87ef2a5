cimport cython
from libc.stdint cimport int64_t

from orderwire.aio.pubsub.local_socket cimport LocalSocket
from orderwire.aio.pubsub.packet cimport Packet
from orderwire.ordering.prediction.base cimport Encoder

cdef object _NEVER
cdef int _DATA, _LONG, _COUNTED, _POLL
cdef Py_ssize_t _LARGE_BYTES, _LENGTH_BYTES, _HEADER_BYTES_MAX

@cython.final
cdef class SendPredictor:
    cdef readonly list blocked
    cdef object _endpoint, _lifetime_ns, _clock, _monotonic_ns, _now, _deadline
    cdef dict _lanes
    cdef Encoder _encoder

    cpdef bint send(self, to, pdu, int64_t samples) except -1
    cdef bint can_send_directly(self, tuple peers, Py_ssize_t size, elapsed) except -1
    cdef send_directly(self, to, bytes pdu)
    cpdef watch_blocked(self)
    cdef _set_time(self, elapsed)

    @cython.locals(socket=LocalSocket)
    cdef bint _is_clear(self, lane, Py_ssize_t size) except -1

    cdef bint _is_bare(self, lane, size) except -1
    cdef bytes _header(self, lane, int flags, int64_t samples, Py_ssize_t size)

    @cython.locals(socket=LocalSocket, poll=bint)
    cdef _send_local(self, lane, pdu, int64_t samples)

    cdef _send_datagram(self, lane, pdu, int64_t samples, bint direct)

    @cython.locals(packet=Packet)
    cdef _keep(self, lane, header, pdu, int64_t samples)

    @cython.locals(longest=int64_t, latest=int64_t, interval=int64_t)
    cdef _measure_interval(self, out)
