"""Tunes the C allocator for large, short-lived buffers."""


def retain_freed_memory(size: int) -> None:
    """Keep glibc from returning freed buffers to the kernel and faulting them in again.

    Freeing a mapped block raises the trim threshold to twice its size, unless the application has
    set one; see mallopt(3). The block's pages are never touched.
    """
    bytes(size)
