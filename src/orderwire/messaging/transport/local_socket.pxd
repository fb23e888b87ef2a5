cimport cython

from orderwire.net.turn cimport LoopTurn
from orderwire.messaging.causal.core.prediction.base cimport Encoder

cdef object _ANCILLARY_BYTES, _NO_SIGNAL, _CLOSE_ON_EXEC
cdef Py_ssize_t _HEADER_BYTES, _LARGE_BYTES, _JOINED_BYTES_MAX
cdef int _TRUNCATED

@cython.locals(length=cython.longlong, end=cython.longlong, index=Py_ssize_t, byte=int)
cdef Py_ssize_t _frame_end(bytearray memory, Py_ssize_t start, Py_ssize_t size) except -2

@cython.locals(end=Py_ssize_t)
cdef bint _has_whole_frames(bytearray memory, Py_ssize_t size) except -1

@cython.final
cdef class LocalSocket:
    cdef readonly object unsent, descriptors, _socket
    cdef object _owner, _buffer, _empty, _loop, _take_frame, _send, _receive_into, _read_once
    cdef LoopTurn _turn
    cdef Encoder _encoder
    cdef bint _open, _reading, _watched, _is_done, _on_uvloop

    @cython.locals(size=Py_ssize_t, sent=Py_ssize_t)
    cpdef bint write(self, int kind, head, body) except -1

    cpdef offer(self, bytes frame)
    cdef _write(self, list parts)

    @cython.locals(size=Py_ssize_t, flags=int)
    cpdef bint _read(self) except -1

    @cython.locals(memory=bytearray, start=Py_ssize_t, end=Py_ssize_t, is_done=bint)
    cdef bint _take_whole(self, space, Py_ssize_t size) except -1
