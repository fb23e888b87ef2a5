"""A bootstrap server's state file, from which its successor learns whether ids may be in use.

Decision 0023.
"""

import contextlib
import os
import shutil
import stat
import tempfile
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

import msgspec

from orderwire.base import LocalProtocolError, parsed
from orderwire.base.files import write_atomically
from orderwire.base.scratch import scratch_home
from orderwire.net.addresses import is_loopback, split_address

_READABLE_CHARACTERS = 60
"""Characters of a domain's name that a file name shows; the digest covers the whole name."""


class BootstrapState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What must survive a restart."""

    epoch: int
    """The previous server's epoch; the next one must be larger. [FDP/1 R1]"""
    held: bool = True
    """Whether ids may be held: false only after a clean shutdown without leases."""

    @classmethod
    def read(cls, path: Path) -> "BootstrapState | None":
        """Return what was saved, or None when nothing was.  Raises LocalProtocolError."""
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None
        what = f"--state {path} is not a bootstrap server state file"
        return parsed(msgspec.json.Decoder(cls).decode, data, what, LocalProtocolError)

    def save(self, path: Path) -> None:
        """Replace the file, so that a crash leaves the old one or the new one.  Raises OSError."""
        write_atomically(path, msgspec.json.encode(self), sync=True)


def runtime_path(domain: str, address: str) -> Path:
    """Return where a server of this domain and address keeps its state if no file is named.

    It is in `$XDG_RUNTIME_DIR`, or else in `scratch_home`. Raises OSError, and
    LocalProtocolError if another user owns that folder.
    """
    base = os.environ.get("XDG_RUNTIME_DIR")
    folder = Path(base) / "orderwire" if base else scratch_home()
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise LocalProtocolError(
            f"{folder} is not a directory owned by this user; specify a file with --state"
        )
    digest = sha256(f"{domain}\n{address}".encode()).hexdigest()[:12]
    readable = quote(domain, safe="")[:_READABLE_CHARACTERS]
    path = folder / f"bootstrap-{readable}-{address.replace(':', '-')}-{digest}.json"
    with contextlib.suppress(OSError):  # release 0.7.0 kept it in the temporary folder
        earlier = Path(tempfile.gettempdir(), f"orderwire-{os.getuid()}", path.name)
        if not base and earlier.parent.lstat().st_uid == os.getuid():
            shutil.move(earlier, path)
    return path


def must_recover(before: BootstrapState | None, *, address: str, listen: str, first: bool) -> bool:
    """Whether ids may be held that this server does not know of.

    `address` is the bound address and `listen` the requested one. Port 0 has no earlier clients.
    """
    if split_address(listen)[1] == 0:
        return False
    if before is not None:
        return before.held
    return not (first or is_loopback(split_address(address)[0]))


class StateKeeper:
    """One server's state file."""

    def __init__(self, path: Path, *, lasting: bool) -> None:
        """`lasting`: a later server may use this file."""
        self.path = path
        self._lasting = lasting
        self.before = BootstrapState.read(path)

    def begin(self, epoch: int) -> None:
        """Record that a server is running. Raises OSError."""
        BootstrapState(epoch).save(self.path)

    def end(self, epoch: int, *, held: bool) -> None:
        """Record a clean shutdown. Raises OSError."""
        if held or self._lasting:
            BootstrapState(epoch, held).save(self.path)
        else:
            with contextlib.suppress(FileNotFoundError):
                self.path.unlink()
