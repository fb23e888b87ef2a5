cimport cython

cdef class StreamsBase:
    cdef public object size, members, _quorum
    cdef public tuple ids, voters
    cdef public list al, header, stable, _wit
    cdef bint _to_all, _witnesses
    cdef dict _groups, _required

    cpdef tuple group(self, mask)
    cpdef tuple required(self, mask)

    @cython.locals(row=list, source=object, raised=object)
    cpdef raise_levels(self, informant, ack, told_at)

    @cython.locals(row=list, headers=dict)
    cpdef bint advance(self, source) except -1
