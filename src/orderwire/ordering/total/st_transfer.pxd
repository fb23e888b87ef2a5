from orderwire.ordering.total.streams cimport StreamsBase

cdef class DataTransferBase:
    cdef public StreamsBase _streams
    cdef public object me, epoch, unread, _settings, _receipt, _asked, _pending, _view, _last_null
    cdef public object _tseq, _number, _told, _told_unread, _suspected, _heard
    cdef public object _ack_at, _hb_at, _nak_at, _hb_ns, _told_again_at
    cdef public list _pseq, _to, _buffers
    cdef public dict _sent, _awaited, _repeated_at
    cdef public bint _two_phases, _acknowledges_all, _confirmed, _stopped, _joining
    cdef public bint _turn_wanted, _poll_due
