cimport cython
from libc.stdint cimport int64_t

cdef class PastBase:
    cdef public int64_t version
    cdef public list on_first
    cdef dict _entries
    cdef list _newest
    cdef object _included, _repeated

    @cython.locals(entries=dict, known=list)
    cpdef add(self, stream, sequence, topic, stamp)
