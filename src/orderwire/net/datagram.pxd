cimport cython
from libc.stdint cimport int64_t

from orderwire.net.turn cimport LoopTurn

cdef class DatagramSocket:
    cdef public object _socket, receive_bytes
    cdef public bint offload
    cdef public int64_t send_errors, calls
    cdef LoopTurn _turn
    cdef object _merged, _received, _drained, _protect, _now, _buffer, _buffers, _view, _loop, _poll
    cdef dict _after_backlog
    cdef int64_t _read_bytes

    @cython.locals(size=Py_ssize_t, segment=Py_ssize_t)
    cpdef _receive(self)
