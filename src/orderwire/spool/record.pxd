cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class SampleRecord:
    cdef readonly object envelope, rank
    cdef readonly int64_t sequence, number, stamp, place
    cdef object data, key, headers, causes, stream
    cdef bytes encoded_causes
    cdef int64_t previous, correction_ns, timestamp_ms

    cdef hold(self, envelope)
    cdef meta(self)
    cpdef kept(self)
