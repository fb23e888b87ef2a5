cimport cython
from libc.stdint cimport int64_t

cdef _write_kind(bytearray out, kind, epoch)

@cython.final
cdef class _Cursor:
    cdef bytes _data
    cdef public Py_ssize_t at

    @cython.locals(data=bytes, at=Py_ssize_t, value=int64_t, shift=int64_t, byte=int64_t)
    cpdef number(self)

    @cython.locals(count=Py_ssize_t)
    cpdef tuple vector(self)

    @cython.locals(last=object)
    cpdef tuple ascending(self)

@cython.locals(value=int64_t)
cdef _write(bytearray out, number)

cdef _write_vector(bytearray out, numbers)
