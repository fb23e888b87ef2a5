cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class LoopTurn:
    cdef public int64_t left_ns
    cdef readonly bint called_back
    cdef object _loop, _callbacks
    cdef bint _collects

    cpdef receive(self, read, int64_t budget_ns=*)
