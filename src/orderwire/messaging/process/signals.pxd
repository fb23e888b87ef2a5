cimport cython
from libc.string cimport memcpy
from posix.signal cimport sigaction, sigaction_t

cdef object _get_handler, _set_handler, _sigaction, _main_thread, _get_ident
cdef tuple _SIGNALS
cdef bint _COMPILED

# ctypes would take longer than the system calls.
cdef inline bytes c_get_action(int number):
    cdef sigaction_t action
    sigaction(number, NULL, &action)
    return (<char*>&action)[:sizeof(action)]

cdef inline c_set_action(int number, bytes saved):
    cdef sigaction_t action
    memcpy(&action, <char*>saved, sizeof(action))
    sigaction(number, &action, NULL)

cdef _get_action(number)
cdef _set_action(number, action)

@cython.final
cdef class _StandIn:
    cdef bint active
    cdef dict _handlers
    cdef list _caught

    cdef install(self)
    cdef restore(self)

cpdef bint handles_signals() except -1
