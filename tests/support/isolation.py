"""Pytest plugin: keep tests from disturbing each other.

Where the system permits it, each process that runs tests moves into a network namespace that has
only a loopback interface, so workers share no ports. A test that leaves a Kafka client running
fails, because that client would go on connecting to ports that later tests use.
"""

import contextlib
import ctypes
import fcntl
import gc
import math
import os
import socket
import struct
import sys
import tempfile
import time
from pathlib import Path

import pytest

from orderwire.base.locks import wait_for_lock
from orderwire_lab.chaos.namespaces import CLONE_NEWNET, OWN_NAMESPACE, in_namespace

_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
_TASKS = Path("/proc/self/task")
ENDING_S = 10
"""How long a closed client may take to end."""

_host = OWN_NAMESPACE
_known: set[str] = set()
"""Clients that belong to a shared fixture, or that were reported before."""
_FAILED = pytest.StashKey[bool]()


@contextlib.contextmanager
def exclusive(name):
    """Hold the lock of this name, which all test processes of this user share."""
    path = Path(tempfile.gettempdir()) / f"orderwire-tests-{os.getuid()}-{name}.lock"
    with path.open("a") as file:
        wait_for_lock(file)
        yield


def host_network():
    """Return a context in which package managers reach their registries."""
    return contextlib.nullcontext() if _host == OWN_NAMESPACE else in_namespace(_host)


def _leave_host_network():
    global _host
    host = os.open(OWN_NAMESPACE, os.O_RDONLY)
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:  # needs root
        os.close(host)
        return
    _host = f"/proc/self/fd/{host}"
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sh22x", b"lo", _IFF_UP))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # nearly all that the imports create stays
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish():
    if sys.platform == "linux":
        _leave_host_network()
    # Collecting the imported modules and all test items again and again would take minutes.
    gc.collect()
    gc.freeze()


def _running():
    """Return the id of the main thread of each librdkafka client in this process. Needs Linux."""
    found = set()
    for task in _TASKS.glob("*"):
        with contextlib.suppress(OSError):
            if (task / "comm").read_text() == "rdk:main\n":
                found.add(task.name)
    return found


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope == "function":
        return (yield)
    before = _running()
    try:
        return (yield)
    finally:
        _known.update(_running() - before)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    item.stash[_FAILED] = item.stash.get(_FAILED, False) or not report.passed
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    yield
    deadline = math.inf
    # A failed test's traceback keeps its objects alive.
    while (left := _running() - _known) and not item.stash[_FAILED]:
        if time.monotonic() > deadline:
            _known.update(left)
            pytest.fail(f"the test left {len(left)} Kafka clients running", pytrace=False)
        item.funcargs.clear()
        gc.collect()  # producers and admin clients end only when they are freed
        deadline = min(deadline, time.monotonic() + ENDING_S)  # collecting may take longer
        time.sleep(0.01)
    _known.update(left)
