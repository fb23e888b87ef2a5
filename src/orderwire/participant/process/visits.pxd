cdef class Visits:
    cdef public object lock, guest_input, clock, _waiting
    cdef public bint has_guest, _must_wake
    cdef readonly set _inside

    cdef _enter(self, function, tuple arguments)
    cpdef _visit(self, function, tuple arguments)
