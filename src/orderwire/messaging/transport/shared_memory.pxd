cimport cython

cpdef bint is_viewed(dict mappings, number, Py_ssize_t owners) except -1

@cython.final
cdef class Pool:
    cdef readonly dict _slots
    cdef object _numbers, _loop, _timer

    cpdef refill(self, bytes front, data, list readers)
    cpdef bint _is_free(self, number) except -1

    @cython.locals(slots=dict)
    cdef _reuse(self, Py_ssize_t size, frozenset addressees)

cdef Py_ssize_t _space_for(bytes front, data) except -1

@cython.locals(offset=Py_ssize_t, start=Py_ssize_t, end=Py_ssize_t)
cdef _fill(slot, bytes front, data, frozenset addressees)

@cython.locals(held=dict, size=Py_ssize_t)
cdef bint _may_borrow(member) except -1

@cython.final
cdef class Mappings:
    cdef readonly dict _mappings, borrowed

    cpdef remove(self, number)
    cpdef view(self, number, Py_ssize_t offset, Py_ssize_t size)

    @cython.locals(size=Py_ssize_t)
    cpdef bint is_release_due(self) except -1
