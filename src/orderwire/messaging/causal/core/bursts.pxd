cimport cython
from libc.stdint cimport int64_t

cdef int64_t _TOPIC, _KEY, _HEADERS, _META, _SHARED, _SKIPS, _RESERVED_BYTES, _SAMPLES_MAX

cdef class BurstCursor

@cython.final
cdef class BurstBuilder:
    cdef readonly int64_t count, samples, data_bytes, first_number, stamp
    cdef int64_t _tick_ns, _first_stamp, _capacity, _bytes_max
    cdef bytes _topic
    cdef bytearray _table
    cdef list _parts

    cpdef start(self, int64_t number, int64_t stamp, int64_t bytes_max)
    cpdef limit(self, int64_t bytes_max)
    cpdef bint fits(self, int64_t samples, int64_t size) except -1

    @cython.locals(step=int64_t)
    cpdef add(self, bytes topic, data, bytes key, bytes headers, bytes meta, int64_t now, bint shared)

    @cython.locals(step=int64_t, skipped=int64_t)
    cpdef copy(self, BurstCursor cursor)

    @cython.locals(flags=int64_t)
    cdef _add(self, bytes topic, data, bytes key, bytes headers, bytes meta, int64_t step, int64_t skipped, bint shared)

    cdef _add_field(self, field)

    cpdef list finish(self)

    @cython.locals(header=bytearray, parts=list)
    cpdef list finish_at(self, int64_t stamp)

@cython.final
cdef class BurstCursor:
    cdef readonly int64_t stamp, samples, index, place
    cdef readonly bytes topic, key, headers, meta
    cdef object _payload
    cdef bytes _front
    cdef int64_t _last_stamp
    cdef Py_ssize_t _size, _entry, _table_end, _start, _end

    @cython.locals(flags=int64_t, step=int64_t)
    cpdef bint advance(self) except -1

    cpdef bint is_last(self) except -1
    cpdef bytes data(self)
    cpdef Py_ssize_t data_bytes(self)
    cdef bytes _field(self)

    @cython.locals(size=int64_t)
    cdef _skip(self)

    @cython.locals(value=int64_t, shift=int64_t, byte=int64_t)
    cdef int64_t _varint(self) except -1

@cython.locals(cursor=BurstCursor, builder=BurstBuilder, builders_of=dict)
cpdef dict divide(bytes payload, stamp, list audiences, members)

cdef _put_varint(bytearray table, int64_t value)
