cimport cython

from orderwire.messaging.bursts.sending cimport Coalescer, OutletState

cdef Py_ssize_t _DATA_BYTES_MAX, _LARGE_BYTES
cdef object _NO_META, _NO_KEYS

cdef class WriterBase:
    cdef public object _owner, _tap, _send_one
    cdef public Coalescer _coalescer
    cdef public bint _ready
    cdef object _name, _encode, _acquire, _release
    cdef OutletState _state
    cdef set _inside

    cpdef _write(self, data, key, headers, lifetime_ms, loop)
    cdef _pass_on(self, data, bytes key, bytes headers, lifetime_ns)
    cdef _send_directly(self, Coalescer coalescer, data, bytes key, bytes headers)
    cdef _write_payload(self, payload, key, headers, lifetime_ms, loop)
    cdef bytes _payload(self, data)
    cdef bytes _checked(self, data)

cdef class BlockingWriter:
    cdef WriterBase _writer
    cdef readonly object _loop

cdef _large_view(data)
cdef _envelope(data, bytes key, bytes headers)

cpdef bytes checked_key(key)

@cython.locals(given=dict, checked=dict)
cpdef bytes checked_headers(headers)

cdef bytes _as_bytes(value, what, name)
