cimport cython
from libc.stdint cimport int64_t

cdef int64_t _size(envelope) except -1

@cython.final
cdef class History:
    cdef public object id, depth, first, end, on_next_add
    cdef object _topic, _samples
    cdef dict _by_key
    cdef list _run
    cdef int64_t _bytes, _bytes_max, _run_bytes, _evicted
    cdef bint _warned

    cpdef add(self, kept, int64_t size)

    @cython.locals(counts=dict, survivors=list)
    cdef _store_run(self)

    cdef _add(self, kept)
    cdef _remove_oldest(self, key)
