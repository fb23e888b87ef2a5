"""Store the key of a broker's ZooKeeper session in its data directory.

After a crash, the next process uses the key to close the old session instead of waiting for it to
expire. That is safe because the directory's lock proves that the old process has exited.
"""

import contextlib
import logging
import socket
from pathlib import Path

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.parsing import UNREADABLE
from orderwire.net.zookeeper.client import SessionKey

_LOG = logging.getLogger(__name__)
_FILE = "zookeeper-session"


class _Contents(msgspec.Struct, frozen=True):
    ensemble: str
    session: int
    password: bytes
    location: str = ""


class SessionKeyFile:
    """The key file. Only its owner can read it, because the key gives control of the session.

    The file only speeds up a restart, so I/O errors are not raised.
    """

    def __init__(self, directory: Path, ensemble: str) -> None:
        """The caller has locked `directory`. A key is never sent to a different ensemble."""
        self._path = directory / _FILE
        self._ensemble = ensemble

    def read(self) -> SessionKey | None:
        """Return the saved key, or None if unreadable or from another directory or ensemble."""
        try:
            saved = msgspec.json.decode(self._path.read_bytes(), type=_Contents)
            location = self._location()
        except FileNotFoundError:
            return None
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("cannot parse %s: %s", self._path, error)
            return None
        ours = (saved.ensemble, saved.location) == (self._ensemble, location)
        return (saved.session, saved.password) if ours else None

    def _location(self) -> str:
        """Identify the directory: a copy's lock does not prove that the broker has exited."""
        stat = self._path.parent.stat()
        return f"{socket.gethostname()}:{stat.st_dev}:{stat.st_ino}"

    def keep(self, key: SessionKey) -> None:
        """Replace the saved key."""
        try:
            saved = _Contents(self._ensemble, *key, self._location())
            write_atomically(self._path, msgspec.json.encode(saved), sync=False, mode=0o600)
        except OSError as error:
            _LOG.warning("%s cannot be written: %s", self._path, error)

    def forget(self) -> None:
        """Delete the key after a clean shutdown."""
        with contextlib.suppress(OSError):
            self._path.unlink()
