"""Divides the process's file descriptors between log files and client connections.

Log files share a bounded cache and are reopened on demand, so the number of partitions and
segments does not depend on RLIMIT_NOFILE. The state is per process, as that limit is.
"""

import os
import sys
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Thread

from orderwire.base.open_files import limit

_OTHER_USES = 48
"""The event loop, listeners, links between brokers, ZooKeeper, temporary files and the spares."""
_SPARES = 4
_LARGE_BYTES = 32 << 20
"""Freeing the blocks of a deleted file of this size can stall the event loop."""

_open: set[int] = set()
_spares: list["Descriptor"] = []
_cache: OrderedDict[int, "Descriptor"] = OrderedDict()
cached = _cache.get
_to_close: SimpleQueue[int] = SimpleQueue()  # reentrant, so a finalizer may use it
_closer: Thread | None = None


class Descriptor:
    """Closed with its last reference, so that eviction never interrupts a sync or a sendfile."""

    __slots__ = ("number",)

    def __init__(self, number: int) -> None:
        self.number = number
        _open.add(number)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():  # bound above: globals may be gone at interpreter exit
            return
        if _closer is not None and may_lend() and _is_large_and_deleted(self.number):
            _to_close.put(self.number)
        else:
            _close(self.number)


def _is_large_and_deleted(number: int) -> bool:
    with suppress(OSError):
        status = os.fstat(number)
        return status.st_nlink == 0 and status.st_size >= _LARGE_BYTES
    return False


def _close(number: int) -> None:
    _open.discard(number)
    os.close(number)


def _close_queued() -> None:
    while True:
        with suppress(OSError):  # the file is deleted, so nothing is lost
            _close(_to_close.get())


def hold_if_large(path: Path) -> Descriptor | None:
    """Keep a file open while it is unlinked, so that a thread frees its blocks afterwards."""
    global _closer
    with suppress(OSError):
        if path.stat().st_size >= _LARGE_BYTES and may_lend():
            if _closer is None:
                thread = Thread(target=_close_queued, name="orderwire-closer", daemon=True)
                thread.start()
                _closer = thread
            return Descriptor(os.open(path, os.O_RDONLY))
    return None


def _for_files() -> int:
    """The cache, plus evicted files that responses are still being sent from."""
    return limit() * 3 // 16


def for_connections() -> int:
    """Return the number of descriptors that client connections may use."""
    return max(limit() - _for_files() - _OTHER_USES, 2)


def may_lend() -> bool:
    """Whether a response may keep a file open until it has been sent."""
    return len(_open) < _for_files()


def remember(key: int, descriptor: Descriptor) -> None:
    """Cache a descriptor, evicting those that were opened first."""
    _cache[key] = descriptor
    with suppress(KeyError):  # another thread emptied the cache
        while len(_cache) > limit() // 8:
            _cache.popitem(last=False)


def forget(key: int, cache: OrderedDict[int, Descriptor] = _cache) -> None:
    """Evict one descriptor."""
    cache.pop(key, None)


def forget_deleted() -> None:
    """Evict deleted files, whose blocks stay allocated for as long as they are open."""
    for key in list(_cache):
        if (descriptor := cached(key)) is not None and os.fstat(descriptor.number).st_nlink == 0:
            forget(key)


def keep_spares() -> None:
    """Hold a few descriptors for `release`: a burst of connections can take all free ones."""
    with suppress(OSError):
        while len(_spares) < _SPARES:
            _spares.append(Descriptor(os.open(os.devnull, os.O_RDONLY)))


def release() -> None:
    """Close a spare and every cached descriptor that is not in use."""
    del _spares[-1:]
    with suppress(KeyError):
        while True:
            _cache.popitem()
