cimport cython
from libc.stdint cimport int64_t

cdef int64_t _LARGE_BYTES, _OVERHEAD_BYTES

@cython.no_gc
cdef class Packet:
    cdef public object body, data, deadline, expires, position
    cdef public int64_t cost, first, last, samples, segments, sends, sent_at, size
    cdef public bint large, streamed

    cdef fill(self, int64_t first, int64_t last, deadline, data, bint streamed, body)

@cython.locals(packet=Packet, size=int64_t, cost=int64_t)
cpdef tuple discard_below(packets, int64_t number)
