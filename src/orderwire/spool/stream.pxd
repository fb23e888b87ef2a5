cimport cython
from libc.stdint cimport int64_t

from orderwire.spool.record cimport SampleRecord

cdef int64_t _NS_PER_MS

@cython.locals(record=SampleRecord)
cdef SampleRecord _record_of(kept, causes)

@cython.final
cdef class Buffer:
    cdef public int64_t samples
    cdef public bint full
    cdef public dict active
    cdef int64_t _bytes, _samples_max, _bytes_max
    cdef object _on_active

    cpdef change(self, int64_t samples, int64_t size)

@cython.final
cdef class Stream:
    cdef public object id, topic, durability, kafka_topic, header, prepared, producer
    cdef public object ending, failure, sizes, schema, schema_header, router
    cdef public object may_overtake, timeline, timestamps, on_logged_elsewhere
    cdef public int64_t record_bytes_max, written, ordered, acknowledged, doubtful, produced, stamp
    cdef public bint compacted, failure_raised, is_background, needs_authorisation
    cdef public double compression_ratio
    cdef public int64_t estimated_at
    cdef public list errors, outbox
    cdef public dict offsets
    cdef readonly Buffer buffer
    cdef list _records, _routes
    cdef dict _partitions_idle_at
    cdef int64_t _released, _encoded, _routed_in_flight
    cdef double _idle_at
    cdef object _checksum, _traced, _on_report, _wide, _causes
    cdef str _start, _names, _trace, _causes_json
    cdef bint _is_traced

    cpdef reserve(self, int64_t size)
    cpdef add(self, kept, causes)
    cdef append(self, SampleRecord record)

    @cython.locals(record=SampleRecord, samples=list, causes=list)
    cpdef unreleased(self, after, count)

    @cython.locals(record=SampleRecord, largest=object)
    cpdef largest_payload(self)

    cdef _route(self, Py_ssize_t at, SampleRecord record)

    @cython.locals(before=int64_t, last=int64_t, sequence=int64_t, stamp=int64_t, outbox=list,
                   correction_ns=int64_t, corrected_through=int64_t, timestamp=int64_t,
                   offset_ms=int64_t, earliest_ms=int64_t, latest_ms=int64_t,
                   record=SampleRecord, rank=int64_t, now=double)
    cpdef bint produce(self, int64_t count_max) except -1

    cdef bint is_gapless(self, double now) noexcept
    cdef _prepare_emitting(self)

    @cython.locals(headers=list)
    cdef bint emit(self, SampleRecord record, int64_t count, causes, route, double now) except -1

    @cython.locals(stamp=int64_t)
    cdef _encode_header(self, SampleRecord record, causes, route)
