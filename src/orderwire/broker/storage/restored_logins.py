"""Finds the logins that changed between a backup and its restore.

A restored directory cannot know them. The evidence is the directory that the restore replaced, if
it still exists, and the logins that the broker has refused since. `restored-logins.json` holds the
latter, and a digest of each login in the backup: one that has changed since the restore needs no
further attention.
"""

import hashlib
import logging
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path
from urllib.parse import unquote

import msgspec

from orderwire.base import LocalProtocolError, OrderwireError, parsed
from orderwire.broker.coordination.layout import USERS
from orderwire.broker.log import StorageError
from orderwire.broker.security.credentials import SCRAM, USER_CHARACTERS_MAX
from orderwire.broker.security.listed import LISTED, REVOKED
from orderwire.broker.storage.files import read_record
from orderwire.broker.storage.private import PrivateStorage
from orderwire.broker.storage.restores import last_run_ms

_LOG = logging.getLogger(__name__)
LOGINS_FILE = "restored-logins.json"
_VERSION = 1
REFUSED_MAX = 1_000
"""The names come from unauthenticated clients."""
_NAMES_SHOWN = 10

Users = Mapping[str, Mapping[str, str]]
"""The stored entries by user name."""


class LoginChange(Enum):
    """How a login differs from its state before the restore."""

    REVOKED = "revoked"
    ENROLLED = "enrolled"
    REPLACED = "replaced"
    REFUSED = "refused"


ADVICE = {
    LoginChange.REVOKED: "revoked since the backup and valid again; "
    "run `orderwire fleet revoke NAME`",
    LoginChange.ENROLLED: "created since the backup and now unknown; "
    "run `orderwire fleet enrol` again",
    LoginChange.REPLACED: "given a new password since the backup, and now only the old one is "
    "valid; run `orderwire fleet revoke NAME`, then `enrol`",
    LoginChange.REFUSED: "refused since the restore; any client can send any name, so enrol only "
    "those that you know",
}


class _Contents(msgspec.Struct, kw_only=True):
    version: int
    backup_ms: int
    digests: dict[str, str]
    refused: list[str] = []


class _Standalone(msgspec.Struct):
    """The keys that are needed from `security.json` and `broker.json`."""

    users: dict[str, dict[str, str]] = {}
    cluster_id: str = ""


def _read_standalone(path: Path) -> _Standalone:
    if not path.exists():
        return _Standalone()
    decode = msgspec.json.Decoder(_Standalone).decode
    return parsed(decode, path.read_bytes(), f"{path} is corrupt", LocalProtocolError)


def read_users(directory: Path) -> Users:
    """Return the users in a broker's directory. Raises OrderwireError, OSError."""
    if (record := read_record(directory)) is None:
        return _read_standalone(directory / "security.json").users
    decode = msgspec.json.Decoder(dict[str, str]).decode
    what = f"a user in {directory} is corrupt"
    return {
        unquote(path.removeprefix(f"{USERS}/")): parsed(decode, data, what, LocalProtocolError)
        for path, data in record.security.items()
        if path.startswith(f"{USERS}/")
    }


def identify_broker(directory: Path) -> tuple[str, int | None]:
    """Return the cluster id, and a member's node id. Raises OrderwireError, OSError."""
    if (record := read_record(directory)) is not None:
        return record.cluster_id, record.node_id
    return _read_standalone(directory / "broker.json").cluster_id, None


def _digest(entry: Mapping[str, str] | None) -> str | None:
    """Return what identifies a user's credentials; None if the user cannot log in."""
    texts = [(entry or {}).get(mechanism.value, "") for mechanism in SCRAM]
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:16] if any(texts) else None


def describe(change: LoginChange, names: list[str]) -> str:
    """Return one line about some logins."""
    shown = ", ".join(map(repr, names[:_NAMES_SHOWN]))
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return f"logins {shown}{more}: {ADVICE[change]}"


class RestoredLogins:
    """The logins of a broker's directory since its latest restore."""

    def __init__(self, directory: Path, contents: _Contents) -> None:
        self._directory = directory
        self._contents = contents
        self._refused = set(contents.refused)
        self.is_unsaved = False

    @classmethod
    def begin(cls, directory: Path, backup_ms: int) -> "RestoredLogins":
        """Record the users of a directory that was just restored. Raises as `read_users` does."""
        digests = {name: _digest(entry) for name, entry in read_users(directory).items()}
        valid = {name: digest for name, digest in digests.items() if digest}
        logins = cls(directory, _Contents(version=_VERSION, backup_ms=backup_ms, digests=valid))
        logins.save()
        return logins

    @classmethod
    def read(cls, directory: Path) -> "RestoredLogins | None":
        """Return None if no restore is recorded. Raises LocalProtocolError, OSError."""
        path = directory / LOGINS_FILE
        if not path.exists():
            return None
        what = f"{path} is corrupt or from a newer release; remove it"
        decode = msgspec.json.Decoder(_Contents).decode
        contents = parsed(decode, path.read_bytes(), what, LocalProtocolError)
        if contents.version != _VERSION:
            raise LocalProtocolError(what)
        return cls(directory, contents)

    @property
    def backup_ms(self) -> int:
        """When the broker last ran before the backup."""
        return self._contents.backup_ms

    @property
    def is_truncated(self) -> bool:
        """Whether further refused names were left out."""
        return len(self._refused) >= REFUSED_MAX

    def refused(self, name: str) -> None:
        """Record a failed login."""
        is_valid = 0 < len(name) <= USER_CHARACTERS_MAX and name.isprintable()
        if not is_valid or name in self._refused or self.is_truncated:
            return
        self._refused.add(name)
        self._contents.refused = [*self._contents.refused, name]
        self.is_unsaved = True
        _LOG.warning("%s", describe(LoginChange.REFUSED, [name]))

    def save(self) -> None:
        """Write the file, from any thread."""
        try:
            data = msgspec.json.encode(self._contents)
            PrivateStorage(self._directory).replace_file(LOGINS_FILE, data)
        except StorageError as error:
            _LOG.warning("cannot save %s: %s", LOGINS_FILE, error)

    def find_replaced(self) -> list[Path]:
        """Return this broker's directories that were renamed, and have run since the backup.

        They are next to the directory, or next to that of `orderwire up`, with a suffix.
        """
        own = self._directory.resolve()
        found = _renamed(own) + [each / own.name for each in _renamed(own.parent)]
        replaced = []
        for path in found:
            with suppress(OrderwireError, OSError):
                (cluster, node), (ours, our_node) = identify_broker(path), identify_broker(own)
                is_same = cluster == ours and (node == our_node or None in (node, our_node))
                if is_same and last_run_ms(path) >= self.backup_ms:
                    replaced.append(path)
        return replaced

    def changes(self, current: Users, replaced: Iterable[Users]) -> dict[LoginChange, list[str]]:
        """Return the logins that still need attention."""
        backup = self._contents.digests
        found = {
            name: LoginChange.REFUSED
            for name in self._refused
            if _digest(current.get(name)) == backup.get(name)
        }
        for users in replaced:
            for name in users.keys() | current.keys():
                now, before = _digest(current.get(name)), _digest(users.get(name))
                if now == before:
                    continue
                if now == backup.get(name):
                    kind = LoginChange.REPLACED if now else LoginChange.ENROLLED
                    found[name] = kind if before else LoginChange.REVOKED
                elif not before and REVOKED in users.get(name, ()) and LISTED in current[name]:
                    found[name] = LoginChange.REVOKED  # --users has created it again
        names = {
            kind: sorted(name for name in found if found[name] is kind) for kind in LoginChange
        }
        return {kind: listed for kind, listed in names.items() if listed}

    def warnings(self, current: Users) -> list[str]:
        """Return what to tell the operator at a start."""
        replaced = self.find_replaced()
        try:
            changes = self.changes(current, map(read_users, replaced))
        except (OrderwireError, OSError) as error:
            return [f"cannot compare the logins with those before the restore: {error}"]
        lines = [describe(*each) for each in changes.items()]
        command = f"`orderwire fleet restored --data {self._directory}`"
        if self._contents.digests and not replaced:
            lines.append(
                "logins that were created since the backup are unknown, and revoked ones are valid "
                f"again; {command} lists the refused and the valid logins"
            )
        elif lines:
            lines.append(f"{command} lists all logins that changed since the backup")
        return lines


def _renamed(directory: Path) -> list[Path]:
    pattern = re.compile(re.escape(directory.name) + r"[._-].+")
    with suppress(OSError):
        return sorted(each for each in directory.parent.iterdir() if pattern.fullmatch(each.name))
    return []
