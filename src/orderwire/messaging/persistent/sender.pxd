cimport cython
from libc.stdint cimport int64_t

from orderwire.messaging.bursts.sending cimport Coalescer, OutletState
from orderwire.messaging.persistent.by_name cimport ByName
from orderwire.spool.record cimport SampleRecord
from orderwire.spool.stream cimport Stream
from orderwire.messaging.transient.history cimport TransientHistory
from orderwire.records.past cimport PastBase

cdef int64_t _HEADER_FRAMING_BYTES

@cython.locals(size=int64_t)
cdef int64_t _headers_size(headers) except -1

@cython.final
cdef class PersistentSender:
    cdef object _backlog, _ranks, _send_live, _clock, _monotonic_ns, _domain
    cdef ByName _by_name
    cdef public bint stores_first
    cdef readonly Coalescer coalescer
    cdef OutletState _outlet
    cdef Stream _stream
    cdef TransientHistory _history
    cdef PastBase _past
    cdef tuple _causes
    cdef bytes _encoded_causes
    cdef bint _agreed, _keeps, _has_warned
    cdef int64_t _overhead, _version, _causes_bytes, _repeated

    @cython.locals(stream=Stream, coalescer=Coalescer, outlet=OutletState, record=SampleRecord, size=int64_t)
    cpdef send_one(self, bytes data, bytes key, bytes headers, lifetime_ns)

    @cython.locals(stream=Stream, sizes=list, at=Py_ssize_t, count=Py_ssize_t, place=Py_ssize_t,
                   record=SampleRecord, stamp=int64_t, number=int64_t)
    cpdef send(self, envelopes, lifetime_ns)

    @cython.locals(by_name=ByName)
    cdef _deliver(self, envelopes, lifetime_ns)
    cdef _count_unread(self, int64_t samples)

    @cython.locals(stream=Stream, past=PastBase)
    cdef _begin(self)

    @cython.locals(stream=Stream, past=PastBase)
    cdef _finish(self)

    @cython.locals(sizes=list, causes_bytes=int64_t)
    cdef list _sizes(self, envelopes)

    @cython.locals(stream=Stream, causes=bytes, count=Py_ssize_t)
    cdef _label(self, envelopes)

    @cython.locals(origin_ns=int64_t, elapsed_ns=int64_t)
    cdef int64_t _now(self) except? -1

    @cython.locals(stream=Stream, limit=int64_t, size=int64_t)
    cdef int64_t _size(self, data, key, headers, int64_t causes_bytes) except -1
