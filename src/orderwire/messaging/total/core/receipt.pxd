cdef class ReceiptBase:
    cdef public object _me, view, accepted, pre_acknowledged
    cdef public list treq, preq, hack, held, holes

    cpdef places(self)
    cpdef bint has_holes(self) except -1
    cpdef levels(self)
    cpdef accept(self, source, data)
