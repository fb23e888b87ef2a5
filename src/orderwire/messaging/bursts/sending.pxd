cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.causal.core.bursts cimport BurstBuilder
from orderwire.messaging.bursts.lone cimport LoneSender

cdef int64_t _LARGE_BYTES

cdef class OutletState:
    cdef public object destinations, pacing
    cdef public bytes prefix
    cdef public int64_t samples

@cython.final
cdef class Coalescer:
    cdef object _carrier, _channel, _upcoming, _clock, _monotonic_ns, _me_bit, _loop, _shared
    cdef object _members, _destinations
    cdef public bint mixes
    cdef public LoneSender lone_sender
    cdef readonly list audiences
    cdef readonly int64_t copies
    cdef BurstBuilder _builder
    cdef int64_t _fan_out, _span_ns, _origin_ns, _written_at, _closes_at, _lone_at, _flush_at
    cdef int64_t _spans, _spans_max
    cdef bint _local, _scheduled, _answering, _lone, _active

    @cython.locals(now=int64_t)
    cpdef append(self, OutletState outlet, data, bytes key, bytes headers, bytes meta)

    @cython.locals(now=int64_t, elapsed=int64_t, origin_ns=int64_t, size=int64_t, pause_ns=int64_t)
    cpdef send_directly(self, OutletState outlet, data, bytes key, bytes headers, bytes meta)

    cpdef bint is_blocked(self) except -1

    @cython.locals(size=int64_t)
    cpdef write(self, OutletState outlet, data, bytes key, bytes headers, bytes meta, lifetime_ns)

    @cython.locals(fields=list, total=int64_t, largest=int64_t, size=int64_t, at=Py_ssize_t, first=Py_ssize_t, alone=bint)
    cpdef list write_many(self, OutletState outlet, envelopes, lifetime_ns)

    @cython.locals(elapsed=int64_t)
    cdef int64_t _now(self) except? -1

    @cython.locals(now=int64_t, joins=bint)
    cdef _ensure_open_burst(self, destinations, int64_t samples, int64_t size, lifetime_ns)

    cdef bint _is_open_at(self, int64_t now) except -1
    cdef bint _takes(self, int64_t samples, int64_t size) except -1
    cdef _address(self, destinations)

    @cython.locals(_=Py_ssize_t)
    cdef _count(self, Py_ssize_t samples)

    cdef _end_message(self, lifetime_ns, bint full)
    cdef _submit(self, lifetime_ns, bint at_once)
    cdef _seal(self, bint at_once)

@cython.locals(size=int64_t)
cdef int64_t _size(bytes topic, data, bytes key, bytes headers, bytes meta) except -1
