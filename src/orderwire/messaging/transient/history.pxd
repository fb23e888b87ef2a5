cimport cython
from libc.stdint cimport int64_t

cdef int64_t _OVERHEAD_BYTES, _RUN_BYTES_MAX

cdef int64_t _size(envelope) except -1

@cython.final
cdef class TransientHistory:
    cdef public object id, depth, first, on_next_add
    cdef public int64_t end
    cdef object _topic, _samples
    cdef dict _by_key
    cdef list _run, _run_keys
    cdef int64_t _bytes, _bytes_max, _run_bytes, _evicted
    cdef bint _warned

    cpdef add(self, kept, int64_t size)
    cpdef append(self, sample, int64_t sequence, key, int64_t size)

    @cython.locals(counts=dict, survivors=list, at=Py_ssize_t)
    cdef _store_run(self)

    cdef _add(self, kept)
    cdef _remove_oldest(self, key)
