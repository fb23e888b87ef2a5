cimport cython
from libc.stdint cimport int64_t, uint64_t

cdef Py_ssize_t _STAMP_BYTES, _FIXED_BYTES_MAX

@cython.final
cdef class Encoder:
    cdef Py_ssize_t size
    cdef bytearray _buffer

    @cython.locals(index=Py_ssize_t)
    cdef fixed(self, uint64_t value, Py_ssize_t width)

    cdef varint(self, uint64_t value)

    @cython.locals(byte=cython.uchar)
    cdef raw(self, bytes data)

    @cython.locals(content=cython.p_char, size=Py_ssize_t, taken=object)
    cdef bytes take(self)

@cython.final
cdef class Addressees:
    cdef readonly object destinations, count, remote
    cdef readonly bytes encoded
    cdef readonly tuple peers

cdef class Predictor:
    cdef readonly int64_t number, stamp, tick_ns
    cdef readonly Py_ssize_t control_bytes
    cdef readonly object destinations
    cdef object _me
    cdef int64_t _members, _lifetime
    cdef bytes _front
    cdef Encoder _control
    cdef dict _addressees, _last_addressees

    cpdef Addressees addressees(self, destinations)
    cdef Addressees known_addressees(self, destinations)
    cpdef Py_ssize_t plain_bytes(self, Addressees to, int64_t now) except -1
    cpdef list send(self, Addressees to, int64_t now)

    @cython.locals(timely=bint)
    cpdef bint receive(self, source, bytes front, int64_t now) except -1

    cdef bint _accept(self, source, int64_t now) except -1
    cdef bint _has_expired(self, int64_t stamp, int64_t now) except -1

    @cython.locals(front=bytes, index=Py_ssize_t, byte=int64_t, last=Addressees)
    cdef _read_header(self, source)

    @cython.locals(value=int64_t, shift=int64_t, byte=int64_t)
    cdef int64_t _read_varint(self) except -1

    cdef _write_header(self, Addressees to)
