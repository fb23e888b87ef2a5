cimport cython
from libc.stdint cimport int64_t

cdef int64_t _RECORD_BYTES_MIN, _FIELDS, _END, _KEY_AT, _KEY_SIZE, _DELTA, _TIME_DELTA, _VALUE_SIZE
cdef int64_t _LOW_31, _LOW_32, _LOW_63, _OFFSETS_MAX, _WORK_PER_YIELD
cdef object _yield_interpreter

@cython.locals(value=int64_t, at=Py_ssize_t)
cdef int64_t _integer(bytes data, Py_ssize_t start, Py_ssize_t end) except? -1

@cython.final
cdef class BatchRecords:
    cdef readonly bytes data
    cdef readonly int64_t count, base_offset
    cdef int64_t[::1] fields
    cdef Py_ssize_t _at

    @cython.locals(data=bytes, number=Py_ssize_t, row=Py_ssize_t, size=int64_t, end=int64_t,
                   delta=int64_t, previous=int64_t, key_size=int64_t)
    cdef _parse(self, int64_t last_delta)

    @cython.locals(data=bytes, at=Py_ssize_t, value=int64_t, shift=int, byte=int64_t)
    cdef int64_t _varint(self) except? -1

    @cython.locals(at=Py_ssize_t)
    cdef bytes key(self, Py_ssize_t row)

@cython.final
cdef class OffsetMap:
    cdef int64_t _keys_max, _keys, _capacity, _first, _origin, _work, _tag, _hash
    cdef int64_t[::1] _slots, _old
    cdef unsigned char[::1] _superseded

    @cython.locals(number=Py_ssize_t, row=Py_ssize_t, offset=int64_t, at=Py_ssize_t, bit=int64_t)
    cpdef int64_t add(self, BatchRecords records, int64_t start) except -2

    @cython.locals(runs=list, kept=Py_ssize_t, run_at=Py_ssize_t, at=Py_ssize_t, number=Py_ssize_t,
                   row=Py_ssize_t, newest=int64_t, offset=int64_t)
    cpdef tuple survivors(self, BatchRecords records, int64_t end, object expires)

    @cython.locals(at=Py_ssize_t, bit=int64_t)
    cdef bint _is_superseded(self, BatchRecords records, Py_ssize_t row, int64_t offset) except -1

    @cython.locals(digest=bytes)
    cdef Py_ssize_t _find(self, bytes key) except -1

    @cython.locals(at=Py_ssize_t, entry=int64_t)
    cdef Py_ssize_t _probe(self) except -1

    @cython.locals(old_capacity=Py_ssize_t, slot=Py_ssize_t, at=Py_ssize_t,
                   entry=int64_t)
    cdef _resize(self, int64_t capacity)
