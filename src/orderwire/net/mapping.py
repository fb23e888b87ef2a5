"""Maps a file without keeping a descriptor. Linux only."""

import ctypes
import functools
import mmap
import os
from typing import Any, cast

_MAP_FIXED = 0x10
_PY_BUFFER = ctypes.c_void_p * 11
"""Space for a `Py_buffer`, whose 11 fields are in the stable ABI. The first is the address."""


def map_read_only(descriptor: int, size: int) -> mmap.mmap:
    """Map the first `size` bytes of a file. Raises OSError.

    `mmap.mmap` keeps a duplicate of the descriptor, and has `trackfd=False` only from Python 3.13.
    So this maps the file over an anonymous mapping, whose object unmaps it in the end.
    """
    mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)
    address = _address_of(mapping)
    flags = mmap.MAP_SHARED | _MAP_FIXED
    if _libc_mmap()(address, size, mmap.PROT_READ, flags, descriptor, 0) != address:
        number = ctypes.get_errno()
        mapping.close()
        raise OSError(number, os.strerror(number))
    return mapping


def _address_of(mapping: mmap.mmap) -> int:
    """Use the C API, because `from_buffer` of `ctypes` refuses read-only memory."""
    buffer = _PY_BUFFER()
    # Unlike attributes, items are not shared with other libraries, which may set `argtypes`.
    ctypes.pythonapi["PyObject_GetBuffer"](ctypes.py_object(mapping), buffer, 0)
    address = cast(int, buffer[0])
    ctypes.pythonapi["PyBuffer_Release"](buffer)
    return address


@functools.cache
def _libc_mmap() -> Any:
    """Return the C function with a 64-bit offset: `mmap64` in glibc, and `mmap` in musl."""
    libc = ctypes.CDLL(None, use_errno=True)
    function = getattr(libc, "mmap64", libc.mmap)
    function.restype = ctypes.c_void_p
    function.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64]
    return function
