cimport cython

@cython.final
cdef class EntryTable:
    cdef dict _entries
    cdef object _me, _me_bit

    @cython.locals(group=tuple)
    cdef list extract(self, remote, dead, list listed)

    @cython.locals(mine=tuple, at=Py_ssize_t)
    cdef merge(self, sender, list theirs)

    cdef drop_own_empty(self)
