"""The default participant name of a bridge.

It must survive a restart. It must also differ from that of every other running bridge, because
loop prevention compares names.
"""

import contextlib
import hashlib
import itertools
import re
import socket
from collections.abc import Iterator

from orderwire.base.locks import try_lock
from orderwire.base.state import state_directories
from orderwire.recorder.host import hardware_addresses, network_namespace

_NAME = re.compile(rb"bridge-[0-9a-f]{8}")


@contextlib.contextmanager
def default_name(options: object) -> Iterator[str]:
    """Reserve the name of the bridge with these options. Equal bridges get one each."""
    with contextlib.ExitStack() as stack:
        key = _digest(options, hardware_addresses()[:1])
        try:
            name = _reserve(key, stack)
        except OSError:
            name = _derive(key)
        yield name


def _reserve(key: str, stack: contextlib.ExitStack) -> str:
    """The file keeps the name when a container is replaced, or the host is renamed."""
    directory = state_directories()[0] / "names"
    if not directory.is_absolute():
        raise OSError("this user has no home directory")
    directory.mkdir(parents=True, exist_ok=True)
    for number in itertools.count():
        path = directory / f"{key}-{number}"
        file = stack.enter_context(path.open("a+b", buffering=0))
        if try_lock(file):
            break
    if _NAME.fullmatch(stored := path.read_bytes()):
        return stored.decode()
    name = _derive(str(path))
    with contextlib.suppress(OSError):
        file.truncate(0)
        file.write(name.encode())
    return name


def _derive(key: str) -> str:
    return f"bridge-{_digest(key, socket.gethostname(), network_namespace())[:8]}"


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
