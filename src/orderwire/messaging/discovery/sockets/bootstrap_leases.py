"""Keeps a bootstrap server's leases in a file, so that a restarted server can issue ids at once.

The file has a header line and then one line per change, written before the response is sent. Lines
are not synced, so they count only until the host reboots. A clean shutdown syncs the whole table.
"""

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from orderwire.base import Instant, RemoteProtocolError, parsed
from orderwire.base.files import write_atomically
from orderwire.messaging.discovery.core.bootstrap import BootstrapServer, LeaseHolder
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects
from orderwire.messaging.discovery.core.messages import Count, Id, Message, Text

_LOG = logging.getLogger(__name__)

VERSION = 1
CHANGES_MIN = 1_024
"""The file is rewritten when it has this many more changes than twice the leases."""
_SYNCED = "synced"


class _Header(msgspec.Struct):
    version: int
    epoch: int
    boot: str
    """The boot of the host during which the file is complete, or `_SYNCED` for any."""


_Change = tuple[Id, tuple[Text, Count, Text] | None]
"""An id and its holder's GUID, incarnation and address, if it has one."""


def leases_path(state: Path) -> Path:
    """Return the lease file that belongs to a state file."""
    return state.with_name(state.name + ".leases")


def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


def read_leases(path: Path, epoch: int) -> dict[int, LeaseHolder] | None:
    """Return the leases of the server with this epoch, or `None` unless they are complete."""
    holders: dict[int, LeaseHolder] = {}
    try:
        first, *lines = path.read_bytes().splitlines()
        header = parsed(msgspec.json.Decoder(_Header).decode, first, "lease file")
        if (header.version, header.epoch) != (VERSION, epoch):
            return None
        if not header.boot or header.boot not in (_SYNCED, _boot()):
            return None
        decode = msgspec.json.Decoder(_Change).decode
        for line in lines:
            identity, holder = parsed(decode, line, "lease")
            holders.pop(identity, None)
            if holder is not None:
                holders[identity] = LeaseHolder(holder[0], holder[1], holder[2], until_ns=0)
    except (OSError, ValueError, RemoteProtocolError):
        return None
    return holders


class KeptServer:
    """A discovery core that runs a server and records its leases."""

    def __init__(self, server: BootstrapServer, path: Path) -> None:
        self._server = server
        self._path = path
        self._epoch = server.epoch
        self._appends_left = 0
        """Changes that may be appended before the file is rewritten."""
        self._failed = False
        server.changed = {}
        self.submit, self.wake, self.next_deadline = (
            server.submit,
            server.wake,
            server.next_deadline,
        )

    def receive(self, source: Address, message: Message, now: Instant) -> DiscoveryEffects:
        """Pass a message to the server, and record the outcome before it is sent."""
        effects = self._server.receive(source, message, now)
        if self._server.changed or not self._appends_left:
            self.save(now)
        return effects

    def save(self, now: Instant, *, final: bool = False) -> None:
        """Bring the file up to date, unless the server is still recovering leases."""
        server = self._server
        changed, server.changed = server.changed or {}, {}
        if server.is_recovering(now):
            return
        try:
            if len(changed) < self._appends_left and not final:
                with self._path.open("ab") as file:
                    file.write(_lines(changed))
                self._appends_left -= len(changed)
                return
            holders = server.holders()
            epoch, boot = (server.epoch, _SYNCED) if final else (self._epoch, _boot())
            header = msgspec.json.encode(_Header(VERSION, epoch, boot))
            write_atomically(self._path, header + b"\n" + _lines(dict(holders)), sync=final)
            self._appends_left = len(holders) + CHANGES_MIN
        except OSError as error:
            self._appends_left = 0
            with suppress(OSError):
                self._path.unlink()
            if not self._failed:
                self._failed = True
                _LOG.warning(
                    "cannot save leases, so a restart will have to recover them: %s", error
                )


def _lines(holders: dict[int, LeaseHolder | None]) -> bytes:
    return msgspec.json.Encoder().encode_lines(
        [(key, each and (each.guid, each.inc, each.addr)) for key, each in holders.items()]
    )
