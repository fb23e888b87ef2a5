"""The layout of a discovery domain in ZooKeeper. [S002]

Each participant has one ephemeral znode below `/orderwire/domains/DOMAIN/participants`. Its name
holds all its data, as `ADDRESS,NONCE,ID,INC,NUMBER`:

- NUMBER is ZooKeeper's sequence number. It orders the joins, as a bootstrap server does. [FDP/1 P1]
- An incarnation is E · 2³² + NUMBER, where E is the domain's creation time in seconds. Incarnations
  therefore increase even if the ensemble loses its data and NUMBER restarts. [R1]
- In an id space of 2⁶⁴, the id is the incarnation with its bits reversed, so ids are never reused
  and do not follow the order of joining. A smaller space has a second folder, `ids`, with an
  ephemeral znode per id in use. A participant claims a random free id by creating that znode.
- ID and INC are empty if they follow from NUMBER. After its session has ended, a participant
  registers again and states both, in order to keep them.
"""

from urllib.parse import quote

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.messages import Contact
from orderwire.messaging.discovery.core.settings import ID_SPACE_MAX
from orderwire.net.addresses import split_address

ROOT = "/orderwire/domains"
NUMBER_BITS = 32
NAME_CHARS_MAX = 400
_FIELDS = 5


class DomainData(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The data of the `participants` znode."""

    id_space: int
    """Exclusive upper bound of the ids, set by the participant that creates the domain."""


class ZnodeEntry(msgspec.Struct, frozen=True):
    """One participant's znode, from its name."""

    address: Address
    nonce: str
    """A random value by which a process recognises its own znodes."""
    id: int | None
    inc: int | None
    number: int

    @classmethod
    def parse(cls, name: str) -> "ZnodeEntry | None":
        """Parse a znode's name; return None if it is invalid."""
        fields = name.split(",")
        if len(name) > NAME_CHARS_MAX or len(fields) != _FIELDS:
            return None
        address, nonce, identity, inc, number = fields
        try:
            split_address(address)
            entry = cls(
                address,
                nonce,
                int(identity, 16) if identity else None,
                int(inc, 16) if inc else None,
                int(number) % (1 << NUMBER_BITS),
            )
        except (LocalProtocolError, ValueError):
            return None
        largest = max(entry.id or 0, entry.inc or 0)
        if largest >= ID_SPACE_MAX or min(entry.id or 0, entry.inc or 0) < 0 or len(address) > 255:
            return None
        return entry

    def prefix(self) -> str:
        """Return the name without its number."""
        identity = "" if self.id is None else f"{self.id:x}"
        inc = "" if self.inc is None else f"{self.inc:x}"
        return f"{self.address},{self.nonce},{identity},{inc},"


class Folder(msgspec.Struct, frozen=True):
    """A domain in ZooKeeper."""

    path: str
    id_space: int
    epoch: int

    @property
    def participants(self) -> str:
        """The parent path of the participants' znodes."""
        return f"{self.path}/participants"

    @property
    def ids(self) -> str:
        """The parent path of the claimed ids, in an id space below 2⁶⁴."""
        return f"{self.path}/ids"

    def id_path(self, identity: int) -> str:
        """Return the path of the znode that claims an id."""
        return f"{self.ids}/{identity:x}"

    def taken(self, name: str) -> int:
        """Return the id that a child of `ids` claims, or -1 if its name is invalid."""
        try:
            identity = int(name, 16)
        except ValueError:
            return -1
        return identity if f"{identity:x}" == name and 0 <= identity < self.id_space else -1

    def contact(self, entry: ZnodeEntry) -> Contact | None:
        """Return an entry's contact, or None if it has no valid id in this domain."""
        inc = entry.inc if entry.inc is not None else self.epoch << NUMBER_BITS | entry.number
        identity = entry.id
        if identity is None:
            if self.id_space != ID_SPACE_MAX:
                return None
            identity = spread(inc)
        return Contact(identity, entry.address, inc) if identity < self.id_space else None


def spread(inc: int) -> int:
    """Return the id of an incarnation: its 64 bits in reverse. [FDP/1 R1]"""
    return int(f"{inc:064b}"[::-1], 2)


def domain_path(domain: str) -> str:
    """Return the znode of a domain, whatever characters its name has."""
    return f"{ROOT}/{quote(domain, safe='').replace('.', '%2E')}"


def is_before(number: int, other: int) -> bool:
    """Whether one sequence number precedes another, allowing for wraparound at 2³²."""
    return 0 < (other - number) % (1 << NUMBER_BITS) < 1 << (NUMBER_BITS - 1)
