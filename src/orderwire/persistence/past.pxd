cimport cython
from libc.stdint cimport int64_t

@cython.final
@cython.no_gc
cdef class _Latest:
    cdef object stream, sequence, topic, stamp, cause
    cdef int64_t version

cdef class PastBase:
    cdef public int64_t version
    cdef public list on_first
    cdef dict _entries
    cdef _Latest _newest
    cdef object _included
    cdef Py_ssize_t _repeated

    @cython.locals(entries=dict, latest=_Latest)
    cpdef add(self, stream, sequence, topic, stamp)

    @cython.locals(entries=dict, own=_Latest, latest=_Latest, causes=list)
    cpdef tuple causes(self, stream=*, int64_t since=*)
