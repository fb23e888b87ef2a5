"""What a host of `orderwire up --hosts` stores about its deployment, and how that changes.

The record tells a new deployment from a replaced disk, and holds the hosts' shared secrets.
ZooKeeper decides everything else. Decision 0149.
"""

import itertools
import secrets
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError, parsed
from orderwire.base.files import write_atomically

RECORD_FILE = "hosts.json"
BROKERS_PER_HOST_MAX = 8
REPLICATION = 3
_ADDED_IN_VERSION_2 = ("generation", "roles", "origin", "previous")
_ADDED_IN_VERSION_3 = ("rotations", "rotation")
LAST_STEP = 6


class Secrets(msgspec.Struct, frozen=True, kw_only=True):
    """Credentials that only the hosts have, so that a participant's certificate cannot pass."""

    zookeeper_user: str
    cert: str
    """With `key` and `ca`: for replication and ZooKeeper's quorum, in PEM format."""
    key: str
    ca: str

    @classmethod
    def create(cls) -> "Secrets":
        """Create them with a new CA, whose key is discarded."""
        from orderwire.net.security.authority import CA_DAYS, Authority

        with tempfile.TemporaryDirectory() as directory:
            authority = Authority.create(Path(directory))
            cert, key = authority.issue("internal", days=CA_DAYS)
            return cls(
                zookeeper_user=f"orderwire:{secrets.token_hex(16)}",
                cert=cert.read_text(),
                key=key.read_text(),
                ca=authority.ca.read_text(),
            )


class Rotation(msgspec.Struct, frozen=True, kw_only=True):
    """A host's position in a replacement of the secrets, which `host_rotation` describes."""

    secrets: Secrets
    """The new ones."""
    step: Annotated[int, msgspec.Meta(ge=0, le=LAST_STEP)] = 0
    """2N - 1 while the host restarts its services for round N, and 2N once it has."""

    @property
    def round(self) -> int:
        """The last round that the host has begun."""
        return (self.step + 1) // 2


class Role(msgspec.Struct, frozen=True, kw_only=True):
    """The ids of a host's services, which stay when the list of hosts changes."""

    server: int
    """Of its ZooKeeper server."""
    nodes: Annotated[tuple[int, ...], msgspec.Meta(min_length=1)]
    """Of its brokers."""


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `hosts.json`, which the hosts also send to each other."""

    version: Literal[1, 2, 3] = 1
    """2 from the first --change-hosts on, and 3 from the first rotation on."""
    hosts: tuple[str, ...]
    """HOST:PORT of each, sorted."""
    host: str
    disk: str
    """A random id of this data directory."""
    brokers: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of brokers on all hosts together."""
    replacing: bool = False
    """Requests that the other hosts accept this directory in place of the host's previous one."""
    deployment: str = ""
    """A random id; empty until this directory has joined. So are the following fields."""
    disks: tuple[Annotated[tuple[str, ...], msgspec.Meta(min_length=1)], ...] = ()
    """For each host, the ids of its directories, from the founding one to the current one."""
    secrets: Secrets | None = None
    generation: int = 0
    """The number of times that `hosts` has changed."""
    roles: tuple[Role, ...] = ()
    """For each host, as of the latest change. See `current_roles`."""
    origin: str = ""
    """The id of the directory that ran without --hosts before, and brought its data."""
    previous: "HostRecord | None" = None
    """Only sent, by a host that waits for a change to `hosts`: the record that it has stored."""
    rotations: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of times that `secrets` were replaced."""
    rotation: Rotation | None = None

    def __post_init__(self) -> None:
        if self.host not in self.hosts:
            raise ValueError(f"{self.host} is not one of the hosts")
        if self.deployment and (len(self.disks) != len(self.hosts) or self.secrets is None):
            raise ValueError("the disks or secrets are missing")
        if self.roles and len(self.roles) != len(self.hosts):
            raise ValueError("a host has no role")
        if self.brokers > BROKERS_PER_HOST_MAX * len(self.hosts):
            raise ValueError(f"{self.brokers} brokers are too many")
        if self.previous and not self.previous.deployment:
            raise ValueError("the previous record has no deployment")
        if self.version == 1 and any(getattr(self, name) for name in _ADDED_IN_VERSION_2):
            raise ValueError("version 1 has fields of version 2")
        if (self.version == 3) != any(getattr(self, name) for name in _ADDED_IN_VERSION_3):
            raise ValueError(f"version {self.version} does not match the rotations")

    @property
    def index(self) -> int:
        """This host's position in `hosts`."""
        return self.hosts.index(self.host)

    @property
    def majority(self) -> int:
        """The number of hosts that ZooKeeper needs."""
        return len(self.hosts) // 2 + 1

    @property
    def is_replaced(self) -> bool:
        """Whether another directory has taken the place of this one."""
        return bool(self.deployment) and self.disks[self.index][-1] != self.disk

    @property
    def stored(self) -> "HostRecord":
        """The record that describes this host's data, even while it waits for a change."""
        return self.previous or self

    @property
    def progress(self) -> int:
        """The steps of all rotations so far. Hosts differ by at most the two of a round."""
        return self.rotations * (LAST_STEP + 1) + (self.rotation.step if self.rotation else 0)

    def current_roles(self) -> list[Role]:
        """Return each host's role. A further broker goes to the first host that has fewest."""
        roles = list(self.roles)
        if not roles:
            roles = [Role(server=index + 1, nodes=(index,)) for index in range(len(self.hosts))]
        for node in range(sum(len(role.nodes) for role in roles), self.brokers):
            role = min(roles, key=lambda each: len(each.nodes))
            roles[roles.index(role)] = replace(role, nodes=(*role.nodes, node))
        return roles

    def encode(self) -> bytes:
        """Return it as JSON, with the fields of its version."""
        return msgspec.json.encode(self._fields())

    def _fields(self) -> dict[str, object]:
        fields = msgspec.structs.asdict(self)
        fields["previous"] = self.previous and self.previous._fields()
        for version, names in (2, _ADDED_IN_VERSION_2), (3, _ADDED_IN_VERSION_3):
            for name in names if self.version < version else ():
                del fields[name]
        return fields

    def save(self, data: Path) -> None:
        """Raises OSError."""
        write_atomically(data / RECORD_FILE, self.encode(), sync=True, mode=0o600)


def read_host_record(data: Path) -> HostRecord | None:
    """Return a directory's record, if it has one. Raises LocalProtocolError, OSError."""
    path = data / RECORD_FILE
    if not path.exists():
        return None
    what = (
        f"{path} is corrupt or from a newer release; use that release, or replace this host by "
        "starting it with an empty --data"
    )
    decode = msgspec.json.Decoder(HostRecord).decode
    return parsed(decode, path.read_bytes(), what, LocalProtocolError)


def conflict(own: HostRecord, peer: HostRecord) -> str | None:
    """Return why two hosts cannot be in one deployment, if they cannot."""
    if peer.hosts != own.hosts:
        return (
            f"runs with --hosts {','.join(peer.hosts)}, and this host with {','.join(own.hosts)}; "
            "give every host the same list"
        )
    ours, theirs = own.stored.deployment, peer.stored.deployment
    remedy = "start the host that has the wrong directory with its own, or with an empty one"
    if ours and theirs and ours != theirs:
        return f"belongs to deployment {theirs}, and this host's --data to {ours}; {remedy}"
    if ours and theirs and abs(own.stored.progress - peer.stored.progress) > 2:
        return (
            "and this host have credentials from before and after a rotation; restore all hosts "
            "from one backup, or start the odd one with an empty --data"
        )
    both_have_data = (ours or own.origin) and (theirs or peer.origin)
    if both_have_data and not (ours and theirs) and peer.host != own.host:
        return f"and this host have data of different deployments, which cannot be merged; {remedy}"
    return None


def updated(own: HostRecord, peers: Sequence[HostRecord]) -> HostRecord:
    """Return a host's next record, given those of the hosts that respond and have no conflict."""
    if own.deployment:
        return replace(own, disks=_merged_disks(own, peers))
    members = [peer for peer in peers if peer.deployment]
    if not members and len(peers) == len(own.hosts) - 1:
        # Only if every other directory is empty is it certain that no other data exists.
        everyone = sorted([own, *peers], key=lambda each: each.index)
        expects_data = any(each.version > 1 for each in everyone)
        if own.origin or (own.index == 0 and not expects_data):
            return _founded(own, everyone)
    accepting = [peer for peer in members if peer.disks[own.index][-1] == own.disk]
    votes = Counter(peer.deployment for peer in accepting)
    for peer in accepting:
        if len(peer.disks[own.index]) == 1 or votes[peer.deployment] >= own.majority:
            return replace(
                peer, host=own.host, disk=own.disk, brokers=max(one.brokers for one in accepting)
            )
    # Without a majority ZooKeeper could not fill this directory, and needs the previous one.
    found = max(Counter(peer.deployment for peer in members).values(), default=0)
    return replace(own, replacing=found >= own.majority)


def _founded(own: HostRecord, everyone: Sequence[HostRecord]) -> HostRecord:
    record = replace(
        own,
        replacing=False,
        deployment=secrets.token_hex(8),
        disks=tuple((each.disk,) for each in everyone),
        secrets=Secrets.create(),
    )
    if not own.origin:
        return record
    unused = itertools.count(own.brokers)
    roles = []
    for each in everyone:
        nodes = tuple(range(own.brokers)) if each is own else (next(unused),)
        roles.append(Role(server=each.index + 1, nodes=nodes))
    return replace(record, roles=tuple(roles), brokers=next(unused))


def _merged_disks(own: HostRecord, peers: Sequence[HostRecord]) -> tuple[tuple[str, ...], ...]:
    known = [each.disks for each in (own, *peers) if each.deployment]
    disks = [max(histories, key=len) for histories in zip(*known, strict=True)]
    for peer in peers:
        if peer.replacing and disks[peer.index][-1] != peer.disk:
            disks[peer.index] += (peer.disk,)
    return tuple(disks)
