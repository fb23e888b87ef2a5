cimport cython

cdef _write_kind(bytearray out, kind, epoch)

@cython.locals(byte=int, second=int)
cdef tuple _read(data, Py_ssize_t at)

cdef _write_vector(bytearray out, numbers)

@cython.locals(numbers=list, _=Py_ssize_t)
cdef tuple _read_vector(data, Py_ssize_t at)
