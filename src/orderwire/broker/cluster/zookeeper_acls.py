"""A cluster's Kafka ACLs in ZooKeeper, stored so that every write is small.

ZooKeeper limits a request to 1 MiB and keeps its last 500 transactions in memory, so a large set
cannot be rewritten for each change. The znode `acls` has one of two formats:

1. A JSON array of all ACLs, while that is small.
2. A `_Manifest`: the changes since a snapshot, and the sibling znodes that hold the snapshot.

Snapshot parts are immutable and written first. One compare-and-set of `acls` commits a change.
"""

import asyncio
import contextlib
import re
import secrets
import zlib
from typing import Literal

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.security.acls import AclsDamaged, Binding, decode_rules, encode_rules
from orderwire.broker.security.guard import Change
from orderwire.net.zookeeper.errors import (
    BadVersion,
    NoZnode,
    ZnodeExists,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import ZnodeFolder

_ACLS = "acls"
_PART = re.compile(r"acls-([0-9]+)-[0-9a-f]+-[0-9]+")
"""The version of `acls` that is to commit the part, the snapshot's id, and the part's index."""
_MANIFEST_BYTES_MAX = 32 << 10
_PART_BYTES_MAX = 128 << 10
_SNAPSHOT_BYTES_MAX = 64 << 20
"""Decompressed size; more than the largest valid set."""
_ATTEMPTS_MAX = 50
"""Attempts of a read or write that races with other brokers."""


class _Manifest(msgspec.Struct, frozen=True):
    version: Literal[2]
    parts: list[str]
    """Concatenated, these znodes hold a zlib-compressed JSON array."""
    added: list[Binding]
    removed: list[Binding]


class AclStore:
    """Reads and changes the ACLs through a mirror of the `config` znode's children."""

    def __init__(self, config: ZnodeFolder) -> None:
        self._config = config
        self._parts: list[str] = []
        self._snapshot: list[Binding] = []
        """The decoded content of `_parts`."""
        self._changing = asyncio.Lock()

    def current(self) -> list[Binding] | None:
        """Return the mirrored ACLs, or None while a part is missing.  Raises AclsDamaged."""
        znodes = self._config.znodes
        data = znodes[_ACLS].data if _ACLS in znodes else b"[]"
        if not data.startswith(b"{"):
            self._parts, self._snapshot = [], []
            return decode_rules(data)
        try:
            manifest = msgspec.json.decode(data, type=_Manifest)
            for rule in manifest.added:
                rule.check()
            if not all(name in znodes for name in manifest.parts):
                return None
            if manifest.parts != self._parts:
                packed = b"".join(znodes[name].data for name in manifest.parts)
                text = zlib.decompressobj().decompress(packed, _SNAPSHOT_BYTES_MAX)
                self._parts, self._snapshot = manifest.parts, decode_rules(text)
        except (*UNREADABLE, LocalProtocolError, zlib.error) as error:
            raise AclsDamaged(
                f"the ACLs in {self._config.path} are corrupt or in a newer format: {error}"
            ) from error
        removed = set(manifest.removed)
        return [rule for rule in self._snapshot if rule not in removed] + manifest.added

    async def load(self) -> list[Binding]:
        """Refresh the mirror and return the ACLs.  Raises AclsDamaged and the client's errors."""
        for _ in range(_ATTEMPTS_MAX):
            await self._config.read(_ACLS)
            rules = self.current()
            if rules is not None:
                return rules
        raise AclsDamaged(
            f"the ACLs in {self._config.path} are corrupt: a snapshot part is missing; restore it,"
            f" or delete the znode {_ACLS!r} and create the ACLs again"
        )

    async def change(self, change: Change) -> None:
        """Apply `change` atomically, calling it again if another broker commits first."""
        async with self._changing:
            for _ in range(_ATTEMPTS_MAX):
                rules = change(await self.load())
                znode = self._config.znodes.get(_ACLS)
                version = 0 if znode is None else znode.version + 1
                parts, data = self._parts, self._encode(rules)
                if len(data) > _MANIFEST_BYTES_MAX:
                    parts = await self._write_snapshot(rules, version)
                    data = msgspec.json.encode(_Manifest(2, parts, [], []))
                elif data.startswith(b"["):
                    parts = []
                try:
                    await self._config.put(_ACLS, data, None if znode is None else znode.version)
                except (BadVersion, ZnodeExists, NoZnode):
                    continue
                await self._delete_unused(parts, version)
                return
        raise ZookeeperUnavailable(
            f"the ACL update conflicted with other brokers {_ATTEMPTS_MAX} times; retry it"
        )

    def _encode(self, rules: list[Binding]) -> bytes:
        """Encode the whole set if it is small, otherwise its difference from the snapshot."""
        whole = encode_rules(rules)
        if len(whole) <= _MANIFEST_BYTES_MAX:
            return whole
        old, new = set(self._snapshot), set(rules)
        return msgspec.json.encode(_Manifest(2, self._parts, sorted(new - old), sorted(old - new)))

    async def _write_snapshot(self, rules: list[Binding], version: int) -> list[str]:
        packed = await asyncio.to_thread(zlib.compress, encode_rules(rules))
        prefix = f"{_ACLS}-{version}-{secrets.token_hex(8)}"
        parts: list[str] = []
        for start in range(0, len(packed), _PART_BYTES_MAX):
            parts.append(f"{prefix}-{len(parts)}")
            await self._config.put(parts[-1], packed[start : start + _PART_BYTES_MAX], None)
        return parts

    async def _delete_unused(self, used: list[str], version: int) -> None:
        """Delete old and abandoned parts.  Those of a later version may still be committed."""
        with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):  # The next change will.
            for name in list(self._config.znodes):
                part = _PART.fullmatch(name)
                if part is not None and int(part[1]) <= version and name not in used:
                    with contextlib.suppress(NoZnode):
                        await self._config.remove(name)
