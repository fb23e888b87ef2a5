cimport cython

cdef object _get_handler, _set_handler, _sigaction, _Action, _main_thread, _get_ident
cdef tuple _SIGNALS

@cython.final
cdef class _StandIn:
    cdef bint active
    cdef dict _handlers
    cdef list _caught

    cdef install(self)
    cdef restore(self)

cpdef bint handles_signals() except -1
