cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class _Share:
    cdef object stream
    cdef list entries
    cdef int64_t payload_bytes

@cython.final
cdef class FrameContent:
    cdef readonly list payloads
    cdef readonly int64_t payload_bytes
    cdef dict _shares

    cdef bint fits(self, int64_t length) except -1

    @cython.locals(share=_Share)
    cdef add(self, stream, entry, data)

    @cython.locals(share=_Share, metadata=dict)
    cpdef metadata(self)

    @cython.locals(share=_Share, overhead=int64_t)
    cpdef shares(self, int64_t overhead_bytes)

@cython.locals(content=FrameContent, frames=list, merged=list)
cpdef split_into_frames(updates)
