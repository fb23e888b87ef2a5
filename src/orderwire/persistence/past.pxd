cimport cython

@cython.final
cdef class Past:
    cdef public object version, on_first
    cdef object _repeated, _included
    cdef dict _entries

    @cython.locals(entries=dict, known=tuple)
    cpdef add(self, stream, sequence, topic, stamp)
