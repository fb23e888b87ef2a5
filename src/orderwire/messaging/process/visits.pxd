from orderwire.messaging.process.guest_input cimport GuestInput

cdef class Visits:
    cdef public object lock, clock, _waiting
    cdef public GuestInput guest_input
    cdef object _acquire, _release, _is_locked, _read_sockets
    cdef public bint has_guest, _must_wake
    cdef readonly set _inside

    cdef _enter(self, function, tuple arguments)
    cdef _visit(self, function, tuple arguments)

cpdef _visit_loop(Visits loop, function, tuple arguments)
