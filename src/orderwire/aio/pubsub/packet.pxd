cimport cython

@cython.no_gc
cdef class Packet:
    cdef public object body, cost, data, deadline, expires, first, large, last, position
    cdef public object samples, segments, sends, sent_at, size, streamed

    cdef fill(self, first, last, deadline, data, streamed, body)
