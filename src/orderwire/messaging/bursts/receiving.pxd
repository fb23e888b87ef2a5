cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.causal.core.bursts cimport BurstCursor

cdef Py_ssize_t _LARGE_BYTES

@cython.final
cdef class BurstDelivery:
    cdef readonly dict samples, unrouted
    cdef readonly list labelled
    cdef readonly int64_t delivered, unclaimed, late, entering, numbers
    cdef object _burst, _by_number, _by_name, _incarnation

    @cython.locals(targets=dict, lists=list, samples=list, encoded=bytes, field=object, topic=object, viewed=bint)
    cdef _read(self, BurstCursor cursor, source, now, lifetime_ns, int64_t not_before)

    cdef tuple _target(self, bytes field)

cpdef route_of(bytes field, source, by_number, by_name)
cpdef headers_of(bytes encoded)
