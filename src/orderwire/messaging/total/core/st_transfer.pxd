cimport cython

from orderwire.messaging.total.core.receipt cimport ReceiptBase
from orderwire.messaging.total.core.streams cimport StreamsBase

cdef class DataTransferBase:
    cdef public StreamsBase _streams
    cdef public ReceiptBase _receipt
    cdef public object me, epoch, unread, _settings, _response_timeouts, _pending, _view, _last_null
    cdef public object _tseq, _number, _advertised_ack, _advertised_unread, _suspected
    cdef public object _ack_at, _hb_at, _nak_at, _hb_ns, _null_repeated_at, _ctl_at
    cdef public object _collection, _completed_by, _unindicated_views, _considered
    cdef public list _pseq, _to, _buffers
    cdef public dict _sent, _awaited, _repeated_at
    cdef public bint _two_phases, _acknowledges_all, _confirmed, _stopped, _joining
    cdef public bint _turn_wanted, _poll_due, _is_awaited, is_poll_in_flight

    cpdef _receive_data(self, effects, source, pdu, now)
    cpdef _ack_due(self, now)
    cpdef _want_turn(self, effects)
    cpdef bint _is_unsettled(self) except -1
    cpdef bint _is_recovering(self) except -1
    cpdef _rearm(self, now)

    @cython.locals(source=object, moved=bint, advanced=bint)
    cpdef _progress(self, effects, raised, now)

    cpdef _purge_sent(self)
    cpdef _count_ack(self, tseq)
    cpdef _pre_acknowledge(self, effects, now)
    cpdef _deliver(self, effects, message, source, now)
