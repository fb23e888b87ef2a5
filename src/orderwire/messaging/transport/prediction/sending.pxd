cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.transport.local_link cimport LocalLink
from orderwire.messaging.transport.local_socket cimport LocalSocket
from orderwire.messaging.transport.packet cimport Packet
from orderwire.messaging.transport.prediction.state cimport LaneBase, OutboundState
from orderwire.messaging.causal.core.prediction.base cimport Encoder

cdef int64_t _NEVER, _WINDOW_BYTES, _POLL_COST
cdef int _DATA, _LONG, _COUNTED, _POLL
cdef Py_ssize_t _LARGE_BYTES, _LENGTH_BYTES, _HEADER_BYTES_MAX, _OVERHEAD_BYTES

@cython.final
cdef class SendPredictor:
    cdef readonly list blocked
    cdef object _endpoint, _lifetime_ns, _clock, _monotonic_ns, _deadline
    cdef int64_t _now, _local_pause_ns
    cdef dict _lanes
    cdef Encoder _encoder

    @cython.locals(lane=LaneBase)
    cpdef bint send(self, to, pdu, int64_t samples) except -1

    @cython.locals(lane=LaneBase)
    cdef bint can_send_directly(self, tuple peers, Py_ssize_t size, int64_t elapsed) except -1

    @cython.locals(lane=LaneBase)
    cdef send_directly(self, to, bytes pdu)

    @cython.locals(lane=LaneBase, local=LocalLink)
    cdef alert(self, tuple peers)

    @cython.locals(lane=LaneBase, links=list, local=LocalLink)
    cdef share(self, tuple peers, bytes front, data)

    @cython.locals(lane=LaneBase, local=LocalLink, head=bytes)
    cdef lend(self, to, bytes control, payload, bint direct)

    cpdef watch_blocked(self)

    @cython.locals(origin_ns=int64_t)
    cdef _set_time(self, int64_t elapsed)

    cdef bint _is_timer_early_enough(self, LaneBase lane) except -1
    cdef _heartbeat_at(self, LaneBase lane, steady_pause_ns)

    @cython.locals(socket=LocalSocket, now=int64_t)
    cdef bint _is_clear(self, LaneBase lane, Py_ssize_t size) except -1

    cdef bint _is_bare(self, LaneBase lane, Py_ssize_t size) except -1

    @cython.locals(before=int64_t)
    cdef bytes _header(self, LaneBase lane, int flags, int64_t samples, Py_ssize_t size)

    @cython.locals(socket=LocalSocket, poll=bint)
    cdef _send_local(self, LaneBase lane, pdu, int64_t samples)

    @cython.locals(size=Py_ssize_t)
    cdef _send_datagram(self, LaneBase lane, pdu, int64_t samples, bint is_bare)

    @cython.locals(packet=Packet, number=int64_t)
    cdef _keep(self, LaneBase lane, header, pdu, int64_t samples)

    cdef _measure_interval(self, OutboundState out)
    cdef bint _ends_interval(self, OutboundState out) except -1

    @cython.locals(latest=int64_t)
    cdef int64_t _smoothed_interval_ns(self, OutboundState out) except? -1

cdef int64_t _steady_pause_ns(OutboundState out, int64_t interval_ns) except? -1
