"""Tells a running `up` from the services that a killed one has left.

Every service inherits the data directory's lock file, and ends by itself after `up` is killed. Only
`up` holds a lock on the directory itself, so a new one can wait if that is free.
"""

import asyncio
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from orderwire.base.locks import try_lock, wait_for_lock

_LOG = logging.getLogger(__name__)

WAIT_S = 120.0
"""An ingest that is still starting Spark notices the end of `up` late."""
_POLL_S = 0.1


@contextmanager
def supervising(data: Path) -> Iterator[None]:
    """Show that an `up` is alive in this directory. Raises OSError."""
    descriptor = os.open(data, os.O_RDONLY)
    try:
        with suppress(OSError):  # not every file system can lock a directory
            wait_for_lock(descriptor, shared=True)
        yield
    finally:
        os.close(descriptor)


async def await_orphans(data: Path) -> None:
    """Wait up to `WAIT_S` for the services of a killed `up`, and not at all for a running one."""
    if not any(data.glob("broker-*")):  # any lock is that of another command
        return
    deadline = time.monotonic() + WAIT_S
    has_logged = False
    while _is_locked(data / "lock") and not _is_locked(data) and time.monotonic() < deadline:
        if not has_logged:
            _LOG.warning(
                "waiting for the services of the previous `up`, or for another command, to "
                "release %s; this takes at most %g s",
                data,
                WAIT_S,
            )
            has_logged = True
        await asyncio.sleep(_POLL_S)


def _is_locked(path: Path) -> bool:
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return False
    try:
        return not try_lock(descriptor)
    except OSError:
        return False
    finally:
        os.close(descriptor)
