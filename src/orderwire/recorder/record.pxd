cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class Record:
    cdef object data, key, headers, causes, rank, envelope, stream
    cdef bytes encoded_causes
    cdef int64_t sequence, number, stamp, place, previous, correction_ns, timestamp_ms

    cdef meta(self)
    cpdef kept(self)
