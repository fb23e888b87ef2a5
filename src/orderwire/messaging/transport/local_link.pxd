cimport cython

from orderwire.messaging.transport.local_socket cimport LocalSocket
from orderwire.messaging.transport.shared_memory cimport Mappings, Pool

cdef bytes _ALERT
cdef object _pack_shared, _unpack_shared, _unpack_number, _unpack_head
cdef Py_ssize_t _SHARED_BYTES, _HEAD_BYTES, _LARGE_BYTES
cdef int _DATA_DATAGRAM, _LONG, _POLL

cdef bint _is_unpolled_data(datagram) except -1

@cython.final
cdef class LocalLink:
    cdef readonly dict borrowed
    cdef readonly LocalSocket socket
    cdef readonly Mappings _mappings
    cdef readonly Pool pool
    cdef public object unblocked, take_data
    cdef object _drained, _closed, _acknowledge, _turn, _loop, _timer
    cdef bint _owes_release

    cdef alert(self)
    cpdef bint lend(self, bytes head, body) except -1

    @cython.locals(is_done=bint)
    cpdef bint take_frame(self, int kind, content) except -1

    @cython.locals(head=bytes, is_done=bint)
    cdef bint _take_shared(self, content) except -1
