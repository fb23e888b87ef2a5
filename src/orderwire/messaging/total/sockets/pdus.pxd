cimport cython

cdef Py_ssize_t _HEAD_BYTES, _HELD_PDU_BYTES

@cython.locals(header_bytes=object, destinations=object)
cpdef tuple read_route(bytes data, Py_ssize_t at, Py_ssize_t end)

@cython.locals(end=Py_ssize_t, source=Py_ssize_t, length=Py_ssize_t)
cpdef list decode_pdus(data, Py_ssize_t at)

cdef Py_ssize_t _uint16(data, Py_ssize_t at) except -1

@cython.final
cdef class Resequencer:
    cdef public object next
    cdef readonly Py_ssize_t _held_bytes
    cdef object _counters
    cdef dict _held
