cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class _Latest:
    cdef object stream, sequence, topic, stamp, cause
    cdef int64_t version, json_bytes
    cdef _Latest older, newer

    cdef as_cause(self)

cdef class PastBase:
    cdef public int64_t version, listed_bytes
    cdef public list on_first
    cdef dict _entries
    cdef _Latest _oldest, _newest
    cdef object _included
    cdef Py_ssize_t _repeated

    @cython.locals(entries=dict, latest=_Latest)
    cpdef add(self, stream, sequence, topic, stamp)

    cdef _append(self, _Latest latest)
    cdef _unlink(self, _Latest latest)

    cpdef tuple causes(self, stream=*, int64_t since=*)

    @cython.locals(entries=dict, own=_Latest, latest=_Latest, causes=list)
    cdef tuple list_causes(self, stream, int64_t since, Py_ssize_t count_min)
