cimport cython

@cython.final
cdef class ByName:
    cdef public object latest, audience
    cdef object _domain, _matching, _topic, _stream, _pattern, _send, _permit
    cdef dict _names
    cdef object _outlets, _wanted, _changes

    cdef wanted_name(self, envelopes)
