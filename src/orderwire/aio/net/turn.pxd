cimport cython

@cython.final
cdef class Turn:
    cdef public object left_ns
    cdef readonly bint called_back
    cdef object _loop, _callbacks
    cdef bint _collects
