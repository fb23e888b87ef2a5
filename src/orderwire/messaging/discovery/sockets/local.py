"""Discovery on one machine without a server: each member id is a locked file. Decision 0067.

A participant locks a free id's file, writes its address there, and then reads the other files. Of
any two participants, at least one therefore sees the other. No process ever waits for a lock.
"""

import asyncio
import logging
import os
import stat
import time
from collections.abc import Callable, Collection, Container, Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from io import FileIO
from pathlib import Path
from random import Random

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.locks import close_locked, try_lock, wait_for_lock
from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.discovery.core.commands import Granted, IdWanted, Meet
from orderwire.messaging.discovery.core.messages import Contact
from orderwire.net.fork import close_on_fork

_LOG = logging.getLogger(__name__)

DIRECTORY_VARIABLE = "ORDERWIRE_RUNTIME_DIR"
REFRESH_S = 1.0
"""How often a participant touches its file and looks for unknown members."""
MEMBERS_PER_REFRESH = 32
"""In a larger domain it looks less often, so that the cost per second does not grow."""
UNRESPONSIVE_S = 5.0
"""A member whose file is older is suspended or hung, and newcomers do not wait for it."""
_ENTRY_BYTES = 128
_JOINABLE = b"joinable"


def registry_path(domain: str) -> Path:
    """Return the directory of a domain for this user and network namespace."""
    # TMPDIR, XDG_RUNTIME_DIR and HOME differ between a terminal, ssh and cron.
    base = Path(os.environ.get(DIRECTORY_VARIABLE) or "/tmp").resolve()
    link = base / f"orderwire-{os.geteuid()}" / _link_name(domain)
    try:
        return link.with_name(link.readlink().name)
    except OSError:
        return link.with_name(f"local1-{_digest(str(base), *_scope(domain))}")


def create_registry(domain: str) -> Path:
    """Create and return the directory of a domain. Raises OSError if it cannot be used safely.

    Its name, which participants compare, depends on the path of the runtime directory. A link
    makes the first name known in containers that mount that directory at another path.
    """
    _restore(registry_path(domain), domain)
    return registry_path(domain)


def _scope(domain: str) -> tuple[int, int, str]:
    namespace = 0
    with suppress(OSError):
        namespace = os.stat("/proc/thread-self/ns/net").st_ino
    return os.geteuid(), namespace, domain


def _digest(*parts: object) -> str:
    return sha256(repr(parts).encode()).hexdigest()[:16]


def _link_name(domain: str) -> str:
    return f"link1-{_digest(*_scope(domain))}"


def _restore(path: Path, domain: str | None) -> None:
    _prepare(path)
    if domain is None:
        return
    with suppress(OSError):  # The link exists, or the file system has no links.
        path.with_name(_link_name(domain)).symlink_to(path.name)


def _prepare(path: Path) -> None:
    private = path.parent
    try:
        private.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = private.lstat()
        owned = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
        if not owned or found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise PermissionError("it is not a directory that only this user can write to")
        path.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise OSError(
            f"cannot use {private} for local discovery: {error.strerror or error}; set "
            f"{DIRECTORY_VARIABLE} to another directory for all participants"
        ) from None


@contextmanager
def registered_deployment(domain: str, address: str, *, joinable: bool) -> Iterator[None]:
    """Make `orderwire up` known on this machine. It is `joinable` if that needs no options."""
    registration = _Registration(domain, address, _JOINABLE if joinable else b"")
    try:
        yield
    finally:
        registration.close()


class _Registration:
    """A deployment's locked file. On an event loop, it is restored after a cleaning of /tmp."""

    def __init__(self, domain: str, address: str, content: bytes) -> None:
        self._domain = domain
        self._path = create_registry(domain) / f"up-{address}"
        self._content = content
        self._file = self._create()
        self._timer: asyncio.Handle | None = None
        with suppress(RuntimeError):
            self._timer = asyncio.get_running_loop().call_soon(self._refresh)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._path.unlink(missing_ok=True)
        self._file.close()

    def _create(self) -> FileIO:
        with ExitStack() as stack:
            file = stack.enter_context(self._path.open("wb", buffering=0))
            close_on_fork(file)
            file.write(self._content)
            wait_for_lock(file)
            stack.pop_all()
        return file

    def _refresh(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(REFRESH_S, self._refresh)
        with suppress(OSError):  # New participants report a directory that they cannot use.
            _restore(self._path.parent, self._domain)
            if not self._path.exists():
                self._file.close()
                self._file = self._create()
            os.utime(self._path)


def has_local_members(domain: str) -> bool:
    """Whether participants are running here without a server."""
    directory = create_registry(domain)
    return any(_locked(directory, "[0-9]*"))


def local_deployment(domain: str) -> str | None:
    """Return the only `orderwire up` here, unless participants are running without it."""
    directory = create_registry(domain)
    found = list(_locked(directory, "up-*"))
    if len(found) != 1 or found[0][1] != _JOINABLE or has_local_members(domain):
        return None
    return found[0][0].removeprefix("up-")


def _locked(directory: Path, pattern: str) -> Iterator[tuple[str, bytes]]:
    for path in directory.glob(pattern):
        with suppress(FileNotFoundError):
            if (entry := _read_if_locked(str(path))) is not None:
                yield path.name, entry


def _read_if_locked(path: str) -> bytes | None:
    with FileIO(path) as file:
        return None if try_lock(file.fileno(), shared=True) else file.read(_ENTRY_BYTES)


class LocalRegistry:
    """Assigns one participant its id. Drives an `FdpNode` that has an `ExternalIdSource`."""

    def __init__(
        self,
        path: Path,
        address: str,
        submit: Callable[[Granted | Meet], None],
        *,
        id_space: int,
        wish: int | None = None,
        domain: str | None = None,
        known: Collection[int] = (),
    ) -> None:
        """`known` holds the ids of the node's current peers, whose files need no rereading."""
        self.malformed = 0
        """Number of times that a live member's file could not be parsed."""
        self.trouble: str | None = None
        """Why this participant cannot register at the moment."""
        self._path = path
        self._address = address
        self._submit = submit
        self._id_space = id_space
        self._wish = wish
        self._domain = domain
        self._known = known
        self._refreshes = 0
        """Since the last look at the other files."""
        self._reported: set[str] = set()
        self._own: Contact | None = None
        self._descriptor: int | None = None
        self._timer: asyncio.Handle | None = None

    async def open(self) -> None:
        """Create the directory. Raises OSError if it cannot be used safely."""
        _restore(self._path, self._domain)

    async def close(self) -> None:
        """Release the id."""
        self._release()

    def wanted(self, indication: IdWanted) -> None:
        """Obtain an id for the node, which has none."""
        self._release()
        self._own = None
        self._timer = asyncio.get_running_loop().call_soon(self._refresh)

    def _refresh(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(REFRESH_S, self._refresh)
        try:
            if self._own is None:
                own = self._claim()
                members = self._members(own)
                self._own = own
                self._submit(Granted(own.id, own.inc, self._id_space, members))
            else:
                assert self._descriptor is not None
                if not os.fstat(self._descriptor).st_nlink:  # removed by a cleaner of /tmp
                    _restore(self._path, self._domain)
                    self._lock(self._own)
                os.utime(self._descriptor)
                self._refreshes += 1
                if self._refreshes * MEMBERS_PER_REFRESH >= len(self._known):
                    self._refreshes = 0
                    self._submit(Meet(self._members(self._own, set(self._known))))
            if not self._refreshes:
                self._report_deployments()
            self.trouble = None
        except (OSError, LocalProtocolError) as error:
            if self.trouble is None:
                _LOG.warning("local discovery in %s: %s; retrying", self._path, error)
            self.trouble = str(error)

    def _report_deployments(self) -> None:
        for name in dict(_locked(self._path, "up-*")).keys() - self._reported:
            self._reported.add(name)
            _LOG.warning(
                "this participant uses local discovery and does not see the participants of "
                "`orderwire up`; to join them, restart it with ORDERWIRE_ADDRESS=%s",
                name.removeprefix("up-"),
            )

    def _claim(self) -> Contact:
        """Lock the id that has been unused longest, so that peers have forgotten its holder."""
        used = self._last_used()
        ids = Random().sample(range(self._id_space), self._id_space)
        for identity in sorted(ids, key=lambda each: (each != self._wish, used.get(each, 0))):
            incarnation = time.time_ns()
            with suppress(FileNotFoundError, *UNREADABLE):  # the clock may have been set back
                before = _decode((self._path / str(identity)).read_bytes())
                incarnation = max(incarnation, before.inc + 1)
            if self._lock(own := Contact(identity, self._address, incarnation)):
                return own
        raise LocalProtocolError(f"the domain is full: all {self._id_space} ids are in use")

    def _lock(self, own: Contact) -> bool:
        descriptor = os.open(self._path / str(own.id), os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if not try_lock(descriptor):
                return False
            os.write(descriptor, msgspec.json.encode(own).ljust(_ENTRY_BYTES))
            self._unlock()
            self._descriptor = os.dup(descriptor)
            close_on_fork(self._descriptor)
            return True
        finally:
            os.close(descriptor)

    def _unlock(self) -> None:
        if self._descriptor is not None:
            close_locked(self._descriptor)
            self._descriptor = None

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._unlock()

    def _last_used(self, skipped: Container[int] = ()) -> dict[int, float]:
        with os.scandir(self._path) as files:
            ids = {int(each.name): each for each in files if each.name.isdecimal()}
        return {at: each.stat().st_mtime for at, each in ids.items() if at not in skipped}

    def _members(self, own: Contact, skipped: Container[int] = ()) -> tuple[Contact, ...]:
        members = []
        oldest = time.time() - UNRESPONSIVE_S
        for identity, touched in self._last_used(skipped).items():
            if touched < oldest:
                continue
            entry = _read_if_locked(f"{self._path}/{identity}")
            try:
                if entry and (member := _decode(entry)) != own:
                    members.append(member)
            except UNREADABLE:
                self.malformed += 1
        return tuple(members)


def _decode(entry: bytes) -> Contact:
    return msgspec.json.decode(entry[:_ENTRY_BYTES], type=Contact)
