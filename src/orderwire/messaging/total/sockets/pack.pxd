cimport cython

@cython.locals(out=object, length=Py_ssize_t)
cpdef bytes encode_pack(first, messages)

@cython.locals(at=Py_ssize_t, end=Py_ssize_t, start=Py_ssize_t, length=object, messages=list)
cpdef tuple decode_pack(bytes pack)
