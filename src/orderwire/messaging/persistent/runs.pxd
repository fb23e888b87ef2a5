cimport cython
from libc.stdint cimport int64_t

cdef int _DIGIT_0, _DIGIT_9, _MINUS
cdef int64_t _TENTH_MAX
cdef object _Sample, _Cursor, _NONE_DROPPED, _NO_LIFETIME, _REPLAYED
cdef object _NO_META, _NO_SCHEMA, _NO_INCARNATION, _NO_INDEX

@cython.final
cdef class _Template:
    cdef int64_t sequence, stamp, number, place
    cdef bytes _front, _names, _causes, _text
    cdef Py_ssize_t _at
    cdef bint _matches

    @cython.locals(sequence=int64_t, is_next=bint)
    cdef bint advance(self, bytes text) except -1

    @cython.locals(text=bytes, at=Py_ssize_t, end=Py_ssize_t, first=Py_ssize_t, value=int64_t, byte=int, negative=bint)
    cdef int64_t _integer_after(self, bytes constant) except? -2

@cython.locals(template=_Template, at=Py_ssize_t, others=list, samples=list, found=list, text=bytes, data=bytes, key=bytes, name=str, header_name=str, overhead=int64_t, size=int64_t, total=int64_t)
cdef _add_run(list entries, list messages, Py_ssize_t start, list pairs, schemas, bint joins)

cdef _successor(first, distance, sample, size)
cdef list _headers_of(message)
