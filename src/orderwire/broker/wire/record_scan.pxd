cimport cython
from libc.stdint cimport int64_t

cdef int64_t _RUN_MIN

# Timestamps and their deltas stay Python integers, because their sum can exceed 64 bits.
@cython.locals(at=int64_t, start=int64_t, body_at=int64_t, delta_at=int64_t, key_at=int64_t,
               value_at=int64_t, expected=int64_t, stop=int64_t, runs_until=int64_t, run=int64_t,
               size=int64_t, previous_size=int64_t, byte=int64_t, delta=int64_t, key=int64_t,
               value=int64_t, headers=int64_t, time_delta=object, previous_time=object,
               timestamp=object, oldest=object, newest=object)
cdef tuple _scan(bytes data, int64_t count, base_timestamp, bint keyed)

@cython.locals(value=object, shift=object, byte=object)
cpdef tuple _varint(bytes data, int64_t at, bits=*)

@cython.locals(size=int64_t)
cdef int64_t _skip_field(bytes data, int64_t at) except -1

@cython.locals(count=int64_t, field=int64_t, size=int64_t, byte=int64_t)
cdef int64_t _skip_headers(bytes data, int64_t at) except -1
