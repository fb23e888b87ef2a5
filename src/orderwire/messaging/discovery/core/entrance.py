"""Id assignment: by a bootstrap server, by seeds, or by an external registry.

An `IdSource` is part of a `DiscoveryNode`. Besides messages and indications, it returns `Granted`
ids, contacts to synchronise with, and `LostId` after a conflict.
"""

from abc import ABC, abstractmethod
from hashlib import sha256
from random import Random
from typing import Any, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, Indicate, Instant, RemoteProtocolError, probe
from orderwire.base.backoff import Backoff
from orderwire.messaging.discovery.core.commands import Granted, IdWanted, JoinRefused
from orderwire.messaging.discovery.core.effects import Address, Post
from orderwire.messaging.discovery.core.messages import (
    Contact,
    Full,
    Hello,
    IdReply,
    Members,
    Message,
    Release,
    Renew,
    RenewNo,
    RenewOk,
    RequestId,
    Taken,
    fitting,
)
from orderwire.messaging.discovery.core.roster import Roster
from orderwire.messaging.discovery.core.settings import (
    ID_SPACE_MAX,
    LISTED_BYTES_MAX,
    DiscoverySettings,
)

REQUEST_BACKOFF_MAX = 8
"""Cap on the exponential backoff of id requests, as a multiple of `request_ns`."""
SEEDS_MAX = 16
HELLO_NS = 100 * NS_PER_MS
"""The interval between two rounds of HELLO to the seeds."""
ALONE_ROUNDS = 3
"""A non-seed waits this many HELLO rounds longer than the last seed before it starts alone."""
ATTEMPTS_MAX = 1_000
"""Rejected id proposals after which the domain is reported full, and retried one lease later."""


class LostId(msgspec.Struct, frozen=True):
    """This incarnation's id now belongs to another participant."""

    inc: int


IdEffects: TypeAlias = list[Post | Indicate[Any] | Granted | Contact | LostId]


class IdSource(ABC):
    """A strategy for obtaining and keeping an id."""

    seeds: tuple[Address, ...] = ()
    """Addresses that anti-entropy probes occasionally, so that separate rings merge."""
    met_seed = False
    """Whether a seed has accepted a HELLO."""
    _due: Instant | None = None

    @abstractmethod
    def ask(self, lost_inc: int, now: Instant) -> IdEffects:
        """Start acquiring an id. `lost_inc` is the incarnation that lost its id, or 0."""

    @abstractmethod
    def adopted(self, identity: int, inc: int, now: Instant) -> None:
        """Record that the node now uses this id."""

    def release(self, now: Instant) -> IdEffects:
        """Release the id, or stop acquiring one."""
        return []

    @abstractmethod
    def receive(self, source: Address, message: Message, now: Instant, roster: Roster) -> IdEffects:
        """Handle a message of the id assignment protocol."""

    def unreachable(self, address: Address, now: Instant) -> IdEffects:
        """Handle a failed connection."""
        return []

    def wake(self, now: Instant) -> IdEffects:
        """Retry or renew, if due."""
        return []

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        return self._due


class ExternalIdSource(IdSource):
    """Ids come from an external registry such as ZooKeeper, through the command `Granted`.

    The application deregisters the participant.
    """

    def ask(self, lost_inc: int, now: Instant) -> IdEffects:
        """Indicate `IdWanted`."""
        return [Indicate(IdWanted(lost_inc))]

    def adopted(self, identity: int, inc: int, now: Instant) -> None:
        """Do nothing: the registry maintains the id."""

    def receive(self, source: Address, message: Message, now: Instant, roster: Roster) -> IdEffects:
        """Raise RemoteProtocolError: there is no server or seed protocol."""
        raise RemoteProtocolError(
            f"unexpected {type(message).__name__} from {source}: ids are assigned externally"
        )


class ServerIdSource(IdSource):
    """Ids are leased from a bootstrap server. [FDP/1 R1 R16]"""

    def __init__(
        self,
        guid: str,
        address: Address,
        server: Address,
        settings: DiscoverySettings,
        *,
        wish: int | None = None,
    ) -> None:
        self._guid = guid
        self._address = address
        self._server = server
        self._settings = settings
        self._preferred_id = wish
        self._lost_inc = 0
        self._requesting = False
        self._requests = 0
        self._backoff = Backoff(1, REQUEST_BACKOFF_MAX)
        self._held: tuple[int, int] | None = None
        """The leased (id, incarnation); None while a request is outstanding and after release."""

    def ask(self, lost_inc: int, now: Instant) -> IdEffects:
        """Request an id, and retry with backoff until one is granted."""
        self._held = None
        self._requesting = True
        self._lost_inc = lost_inc
        self._requests = 0
        self._backoff.reset()
        return self._request(now)

    def _request(self, now: Instant) -> IdEffects:
        self._requests = min(self._requests + 1, REQUEST_BACKOFF_MAX)
        self._due = Instant(now + int(self._backoff.next()) * self._settings.request_ns)
        request = RequestId(self._guid, self._address, self._lost_inc, self._preferred_id)
        return [Post(self._server, request)]

    def adopted(self, identity: int, inc: int, now: Instant) -> None:
        """Start renewing, every third of a lease so that one lost renewal does not cost the id."""
        self._requesting = False
        self._held = (identity, inc)
        self._schedule_renewal(now)

    def _schedule_renewal(self, now: Instant) -> None:
        self._due = None
        if self._settings.mechanisms.server_sync:
            self._due = Instant(now + self._settings.lease_ns // 3)

    def release(self, now: Instant) -> IdEffects:
        """End the lease without waiting for it to expire."""
        held, self._held = self._held, None
        self._requesting = False
        self._due = None
        if held is None:
            return []
        return [Post(self._server, Release(held[0], self._guid, held[1]))]

    def receive(self, source: Address, message: Message, now: Instant, roster: Roster) -> IdEffects:
        """Handle a server response. Raises RemoteProtocolError for other senders and messages."""
        if source != self._server:
            raise RemoteProtocolError(
                f"{type(message).__name__} from {source}, which is not the server {self._server}"
            )
        if isinstance(message, IdReply):
            if not self._requesting or message.guid != self._guid:
                return []
            id_space = message.id_space or ID_SPACE_MAX
            if message.id >= id_space:
                raise RemoteProtocolError(f"id {message.id} in an id space of {id_space}")
            return [Granted(message.id, message.inc, id_space, message.members)]
        if isinstance(message, Full):
            if not self._requesting or message.guid != self._guid:
                return []
            wait_ns = max(message.retry_ms * NS_PER_MS, self._settings.request_ns // 10)
            self._due = Instant(now + min(wait_ns, self._settings.lease_ns))
            return [Indicate(JoinRefused(message.retry_ms, message.recovering, message.limit))]
        if isinstance(message, RenewOk):
            if self._held != (message.id, message.inc):
                return []
            return list(message.members)
        if isinstance(message, RenewNo):
            return [LostId(message.inc)] if self._held == (message.id, message.inc) else []
        raise RemoteProtocolError(f"{type(message).__name__} is not for a participant")

    def unreachable(self, address: Address, now: Instant) -> IdEffects:
        """Retry sooner if the server is unreachable, because it may be about to start."""
        if address == self._server and self._requesting and self._due is not None:
            soon = self._settings.request_ns // 10 * self._requests
            self._due = min(self._due, Instant(now + soon))
        return []

    def wake(self, now: Instant) -> IdEffects:
        """Retry the request or renew the lease, if due."""
        if self._due is None or self._due > now:
            return []
        if self._requesting:
            return self._request(now)
        assert self._held is not None
        self._schedule_renewal(now)
        return [Post(self._server, Renew(self._held[0], self._guid, self._held[1], self._address))]


def drawn_id(guid: str, attempt: int, id_space: int) -> int:
    """Hash a GUID and an attempt number to a candidate id. [FDP/1 5]"""
    digest = sha256(f"{guid}/{attempt}".encode()).digest()
    return int.from_bytes(digest[:8], "big") % id_space


class SeedIdSource(IdSource):
    """Ids are hashed from the GUID and proposed to seeds, which return their members. [FDP/1 5]"""

    def __init__(
        self,
        guid: str,
        address: Address,
        seeds: tuple[Address, ...],
        settings: DiscoverySettings,
        chance: Random,
        *,
        started_ms: int,
        id_space: int = ID_SPACE_MAX,
    ) -> None:
        """`started_ms` is wall-clock time, so that a restart normally has a higher incarnation."""
        if not 1 <= len(seeds) <= SEEDS_MAX:
            raise ValueError(f"{len(seeds)} seeds; expected 1 to {SEEDS_MAX}")
        self.seeds = seeds
        self._guid = guid
        self._address = address
        self._settings = settings
        self._id_space = id_space
        self._inc = started_ms << 16 | chance.getrandbits(16)
        self._attempt = 0
        self._round = 0
        self._requesting = False
        self._held: int | None = None
        rank = seeds.index(address) + 1 if address in seeds else len(seeds) + ALONE_ROUNDS
        self._rounds_max = rank
        """Unanswered rounds before founding a ring. Staggered, so that the first seed founds it."""

    @property
    def _id(self) -> int:
        return drawn_id(self._guid, self._attempt, self._id_space)

    def ask(self, lost_inc: int, now: Instant) -> IdEffects:
        """Send HELLO to all seeds until one responds. After a conflict, propose the next id."""
        if lost_inc:
            self._attempt += 1
            self._inc = max(self._inc, lost_inc) + 1
        self._held = None
        self._requesting = True
        self._round = 0
        return self._hello(now)

    def _hello(self, now: Instant) -> IdEffects:
        others = [each for each in self.seeds if each != self._address]
        if self._round >= self._rounds_max or not others:
            probe("fdp: starts alone")
            return self._grant(())
        self._round += 1
        self._due = Instant(now + HELLO_NS)
        return [Post(each, Hello(self._id, self._inc, self._address)) for each in others]

    def _grant(self, members: tuple[Contact, ...]) -> IdEffects:
        return [Granted(self._id, self._inc, self._id_space, members)]

    def adopted(self, identity: int, inc: int, now: Instant) -> None:
        """Stop sending HELLO."""
        self._requesting = False
        self._held = identity
        self._due = None

    def release(self, now: Instant) -> IdEffects:
        """Stop sending HELLO; there is no lease to release."""
        self._requesting = False
        self._held = None
        self._due = None
        return []

    def receive(self, source: Address, message: Message, now: Instant, roster: Roster) -> IdEffects:
        """Respond to a joiner's HELLO, or handle a seed's response to ours."""
        if isinstance(message, Hello):
            return self._on_hello(source, message, now, roster)
        if isinstance(message, Members):
            if (message.id, message.inc) != (self._id, self._inc):
                return []
            self.met_seed = True
            before = max((c.inc for c in message.members if c.addr == self._address), default=0)
            if self._requesting and before > self._inc:
                probe("fdp: clock was set back since the previous incarnation")
                self._inc, self._round = before + 1, 0
                return self._hello(now)
            return self._grant(message.members) if self._requesting else list(message.members)
        if isinstance(message, Taken):
            if not self._requesting or (message.id, message.inc) != (self._id, self._inc):
                return []
            self._attempt += 1
            if self._attempt >= ATTEMPTS_MAX:
                self._attempt = 0
                self._due = Instant(now + self._settings.lease_ns)
                return [
                    Indicate(
                        JoinRefused(self._settings.lease_ns // NS_PER_MS, False, self._id_space)
                    )
                ]
            self._round = 0
            return self._hello(now)
        raise RemoteProtocolError(f"{type(message).__name__} needs a bootstrap server")

    def _on_hello(self, source: Address, message: Hello, now: Instant, roster: Roster) -> IdEffects:
        if roster.me is None:
            return []
        if message.id >= self._id_space:
            raise RemoteProtocolError(f"id {message.id} in an id space of {self._id_space}")
        if message.id == roster.me or roster.holds_other(message.id, message.addr):
            return [Post(source, Taken(message.id, message.inc))]
        members = (Contact(roster.me, self._address, roster.inc), *roster.all_contacts())
        # A previous holder of the address is listed only if the joiner must exceed its incarnation.
        higher = [each for each in members if each.addr == message.addr and each.inc > message.inc]
        others = [each for each in members if each.addr != message.addr]
        members = fitting(higher + others, LISTED_BYTES_MAX)
        roster.learn_contact(Contact(message.id, message.addr, message.inc), now)
        return [Post(source, Members(message.id, message.inc, members))]

    def wake(self, now: Instant) -> IdEffects:
        """Start the next HELLO round, if due."""
        if self._due is None or self._due > now:
            return []
        self._due = None
        return self._hello(now) if self._requesting else []
