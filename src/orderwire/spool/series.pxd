cimport cython
from libc.stdint cimport int64_t

from orderwire.spool.record cimport SampleRecord
from orderwire.spool.stream cimport Stream

cdef int64_t _UNSET

cdef class _Progress

@cython.final
cdef class _Series:
    cdef public list members
    cdef int64_t began, latest

    @cython.locals(member=_Progress)
    cdef restart(self, int64_t time_ns)

@cython.final
cdef class _Progress:
    cdef str kafka_topic
    cdef _Series series
    cdef public int64_t logged
    cdef int64_t attempted, produced, last_outside, stretch
    cdef object producer
    cdef dict listed, overtaken
    cdef tuple marker

    cdef bint precedes(self, int64_t sequence, producer) noexcept

@cython.final
cdef class Interleaver:
    cdef list _outbox
    cdef dict _streams, _series
    cdef _Progress _last
    cdef object _last_cause
    cdef int64_t _stretch

    @cython.locals(stream=Stream, record=SampleRecord, progress=_Progress, count=int64_t, is_accepted=bint)
    cpdef produce(self, double now)

    @cython.locals(series=_Series, causes=tuple, time_ns=int64_t, may_join=bint, continues=bint)
    cdef tuple _causes(self, _Progress own, Stream stream, SampleRecord record, double now)

    @cython.locals(last=_Progress)
    cdef bint _continues_stretch(self, _Progress own, SampleRecord record, producer) except -1

    @cython.locals(other=_Progress, overtaken=dict)
    cdef bint _follows_its_past(self, _Progress own, tuple causes, producer) except -1

    @cython.locals(other=_Progress, kept=list)
    cdef tuple _unimplied(self, _Progress own, tuple causes)
