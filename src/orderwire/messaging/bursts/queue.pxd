cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.process.guest_input cimport Sleeper

cdef bint _COMPILED

cdef class ReaderBase:
    cdef public object counters, _queue, _clock, _lifetime_ns, _decode, _gaps, _taking, _owner
    cdef public object _limit, _bytes_max, _shared, _sleepers, _idle, _stop, _errors
    cdef public int64_t _bytes_in, _bytes_out, _time_slice_ends, _takers
    cdef public bint _has_gaps, _watches_space, _needs_sweep
    cdef object _pop, _monotonic_ns, _acquire, _release_lock
    cdef int64_t _gaps_reported

    @cython.locals(stamp=int64_t, origin=int64_t, lifetime_ns=int64_t)
    cdef bint _is_expired(self, sample, int64_t elapsed) except -1

    @cython.locals(size=int64_t, expired=bint)
    cdef _take(self, int64_t elapsed)

    cdef bint _is_crowded(self) except -1

    @cython.locals(queued_bytes=int64_t)
    cdef bint _exceeds_backlog(self) except -1

    @cython.locals(bytes_in=int64_t)
    cdef _enqueue(self, samples)

    @cython.locals(_=Py_ssize_t)
    cdef _wake_sleepers(self)

    @cython.locals(looked=int64_t, now=int64_t, run=Py_ssize_t, _=Py_ssize_t)
    cdef _call_until(self, callback, int64_t until, bint in_thread)

    cdef _take_locked(self)

    @cython.locals(elapsed=int64_t)
    cdef _take_atomically(self)

    cdef _decoded(self, sample)
    cdef _unlocked(self, function, argument)
    cdef _with_gaps(self, sample)

cdef class BlockingIterator:
    cdef readonly object _poll, _wait
