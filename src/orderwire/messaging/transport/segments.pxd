cimport cython

cdef Py_ssize_t _HEADER_BYTES, _INDEX_AT
cdef list _INDICES

@cython.locals(size=Py_ssize_t, step=Py_ssize_t, index=Py_ssize_t, shared=bytes)
cpdef list cut(bytes header, bytes pdu, Py_ssize_t count, bint poll=*)

@cython.final
cdef class SegmentRun:
    cdef readonly object before, extra_samples
    cdef readonly Py_ssize_t size, count, first
    cdef readonly list parts
    cdef readonly bint is_last

    @cython.locals(
        size=Py_ssize_t, count=Py_ssize_t, step=Py_ssize_t, index=Py_ssize_t, stop=Py_ssize_t
    )
    cdef _read(self, buffer, Py_ssize_t at, Py_ssize_t end, Py_ssize_t stride)
