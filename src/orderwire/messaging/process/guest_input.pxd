cimport cython

cdef class GuestInput:
    cdef readonly dict readers
    cdef readonly object turn, sleeper, poll, bell
    cdef readonly bint closed
    cdef object _epoll

@cython.final
cdef class Sleeper:
    cdef GuestInput _input
    cdef object _lock, _loop
    cdef bint _woken

    cpdef wake(self)
    cpdef bint wait(self, deadline) except -1

    @cython.locals(events=list)
    cdef _read_until(self, GuestInput watched, deadline)

cdef _left_s(deadline)
