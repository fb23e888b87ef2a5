cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.transport.prediction.state cimport InboundState, LaneBase

@cython.final
cdef class HoleTally:
    cdef LaneBase lane
    cdef InboundState inbound
    cdef int64_t accounted, next_number, last_stamp, after_jump

    @cython.locals(carried=int64_t)
    cdef int64_t missing(self) except? -1

@cython.final
cdef class HoleCheck:
    cdef readonly int64_t samples
    cdef dict _tallies
    cdef set _suspects
    cdef object _lanes, _call_soon, _is_idle, _report

    @cython.locals(tally=HoleTally)
    cpdef HoleTally enter(self, source, int64_t samples, int64_t first, int64_t messages, int64_t stamp)

    @cython.locals(tally=HoleTally, counted=int64_t)
    cpdef account(self, source, samples)

    @cython.locals(tally=HoleTally)
    cdef HoleTally _tally(self, source)

    cdef _suspect(self, source)

    @cython.locals(tally=HoleTally, missing=int64_t)
    cpdef _confirm(self)
