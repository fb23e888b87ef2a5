"""The bootstrap server: leases ids, issues incarnation numbers and returns the member list.

[S002:sec.3.1, FDP/1 R1 R2]

Requests are idempotent, so a participant simply repeats a lost one. Ids are issued in bit-reversed
order, so that no participant is every newcomer's first successor, and freed ids are reused last.

The server replies FULL when no id is free. It also does so for one lease after losing its table,
because an apparently free id may belong to a member that has yet to renew.
"""

import msgspec

from orderwire.base import (
    NS_PER_MS,
    NS_PER_S,
    Instant,
    LocalProtocolError,
    RemoteProtocolError,
    probe,
)
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.messages import (
    Contact,
    Full,
    IdReply,
    Message,
    Release,
    Renew,
    RenewNo,
    RenewOk,
    RequestId,
    fitting,
    nominal_bytes,
)
from orderwire.messaging.discovery.core.ring import successor_rows
from orderwire.messaging.discovery.core.settings import (
    ID_SPACE_MAX,
    LISTED_BYTES_MAX,
    MEMBERS_MAX,
    BootstrapSettings,
)

EPOCH_SHIFT = 32
"""An incarnation is epoch · 2³² + counter."""
EPOCH_MAX = (1 << 31) - 2
"""Largest epoch accepted from a peer, so that the next epoch's incarnations fit in 63 bits."""


ANSWERS_BYTES_PER_S = 12_500_000
"""Assumed minimum bandwidth of the server, 100 Mbit/s, for estimating its send queue."""
ON_ITS_WAY_NS = 100 * NS_PER_MS
"""A repeated request is ignored if its response is estimated to stay queued for longer.

The member lists for 2,000 simultaneous requests take 4 s to send, but participants retry after 1 s.
Queueing a second list for each would double the startup time. [decision 0022]
"""


class LeaseHolder(msgspec.Struct):
    """The lease on one id."""

    guid: str
    inc: int
    addr: Address
    until_ns: int
    answered_ns: int = 0
    """Estimated time at which the last `IdReply` to this holder leaves the send queue."""


class BootstrapServer:
    """The lease table of one domain. An id, a GUID and an address each have at most one lease."""

    def __init__(
        self,
        settings: BootstrapSettings,
        now: Instant,
        *,
        epoch: int,
        counter: int = 0,
        recovering: bool = False,
        successors_only: bool = False,
        both_ways: bool = False,
    ) -> None:
        """`(epoch, counter)` must increase with every start, like a clock's seconds and fraction.

        `recovering` means that the previous lease table is lost. `successors_only` returns only the
        finger table, as published (in both directions with `both_ways`); the simulator uses it to
        show that concurrent joins need the full member list.
        """
        self.settings = settings
        self._epoch = epoch
        self._counter = counter
        self._holders: dict[int, LeaseHolder] = {}
        """Leases by id, in order of issue."""
        self._by_guid: dict[str, int] = {}
        self._by_addr: dict[Address, int] = {}
        self._leases: dict[int, None] = {}
        """The keys of `_holders`, in order of expiry."""
        self._next_index = 0
        """Cyclic counter whose bit reversal is the next id to try. [decision 0024]"""
        self._bits = (settings.id_space - 1).bit_length()
        self._successors_only = successors_only
        self._both_ways = both_ways
        self._busy_until = 0
        """Estimated time at which the send queue is empty."""
        self._recovery_end = 0
        """End of recovery. Until then a free id may belong to a member that has yet to renew."""
        if recovering:
            wait_ns = settings.lease_ns if settings.recovery_ns is None else settings.recovery_ns
            self._recovery_end = now + wait_ns
        self.requests = 0
        self.renewals = 0
        self.changed: dict[int, LeaseHolder | None] | None = None
        """Lease changes by id, None for a freed id. A host that persists them sets it to a dict."""

    def restore(self, holders: dict[int, LeaseHolder], now: Instant) -> None:
        """Load a previous server's leases, given in order of issue, and restart their terms."""
        for identity, holder in holders.items():
            if holder.guid in self._by_guid:
                self._free(self._by_guid[holder.guid])
            self._vacate_address(holder.addr)
            self._hold(identity, holder, now)
            self._next_index = (self._bit_reversed(identity) + 1) % (1 << self._bits)

    @property
    def epoch(self) -> int:
        """The epoch of the incarnations issued now."""
        return self._epoch

    def is_recovering(self, now: Instant) -> bool:
        """Whether the server is still rebuilding its table from renewals."""
        return now < self._recovery_end

    def holders(self) -> dict[int, LeaseHolder]:
        """Return the leases by id."""
        return dict(self._holders)

    def submit(self, command: object, now: Instant) -> DiscoveryEffects:
        """Ignore `Unreachable`; raise LocalProtocolError for any other command."""
        if type(command).__name__ == "Unreachable":
            return []
        raise LocalProtocolError(
            f"a bootstrap server does not support command {type(command).__name__}"
        )

    def receive(self, source: Address, message: Message, now: Instant) -> DiscoveryEffects:
        """Handle a request, renewal or release, and respond to `source`.

        Raises RemoteProtocolError for other messages, and for epochs above `EPOCH_MAX`.
        """
        self._expire_leases(now)
        if isinstance(message, RequestId):
            self._advance_epoch(message.lost_inc)
            self.requests += 1
            response = self._request(message, now)
            return [] if response is None else [Post(source, response)]
        if isinstance(message, Renew):
            self._advance_epoch(message.inc)
            self.renewals += 1
            renewed = self._renew(message, now)
            self._account_response(renewed, now)
            return [Post(source, renewed)]
        if isinstance(message, Release):
            self._advance_epoch(message.inc)
            holder = self._holders.get(message.id)
            if holder is not None and (holder.guid, holder.inc) == (message.guid, message.inc):
                self._free(message.id)
            return []
        raise RemoteProtocolError(f"{type(message).__name__} is not for a bootstrap server")

    def wake(self, now: Instant) -> DiscoveryEffects:
        """Do nothing: leases expire lazily, when a message arrives."""
        return []

    def next_deadline(self) -> Instant | None:
        """Return None: the server has no timers."""
        return None

    def _account_response(self, response: Message, now: Instant) -> None:
        wire_ns = nominal_bytes(response) * NS_PER_S // ANSWERS_BYTES_PER_S
        self._busy_until = max(self._busy_until, now) + wire_ns

    def _request(self, message: RequestId, now: Instant) -> IdReply | Full | None:
        held = self._by_guid.get(message.guid)
        if held is not None and message.lost_inc and self._holders[held].inc <= message.lost_inc:
            self._free(held)
            held = None
        if held is not None:
            same = self._holders[held].addr == message.addr
            self._vacate_address(message.addr, held)
            self._move(held, message.addr, now)
            if same and now + ON_ITS_WAY_NS < self._holders[held].answered_ns:
                probe("bootstrap: answer on its way")
                return None
        else:
            if self.is_recovering(now):
                return Full(message.guid, self._ms_until(self._recovery_end, now), True)
            self._vacate_address(message.addr)
            held = self._allocate(message.wish)
            if held is None:
                retry_ms = self._ms_until(self._first_lease_end(now), now)
                return Full(message.guid, retry_ms, limit=self._limit)
            self._counter += 1
            inc = (self._epoch << EPOCH_SHIFT) + self._counter
            self._hold(held, LeaseHolder(message.guid, inc, message.addr, 0), now)
        holder = self._holders[held]
        id_space = self.settings.id_space % ID_SPACE_MAX
        response = IdReply(message.guid, held, holder.inc, id_space, self._members(held))
        self._account_response(response, now)
        holder.answered_ns = self._busy_until
        return response

    def _members(self, held: int) -> tuple[Contact, ...]:
        listed = self._holders
        if self._successors_only:
            size = self.settings.id_space
            rows = successor_rows(sorted(self._holders), held, size)
            if self._both_ways:
                mirrored = sorted(-each % size for each in self._holders)
                rows += [-each % size for each in successor_rows(mirrored, -held % size, size)]
            listed = {each: self._holders[each] for each in rows}
        members = [
            Contact(identity, holder.addr, holder.inc)
            for identity, holder in listed.items()
            if identity != held
        ]
        return fitting(members, LISTED_BYTES_MAX)

    @property
    def _limit(self) -> int:
        return min(self.settings.id_space, MEMBERS_MAX)

    def _allocate(self, wish: int | None) -> int | None:
        """Pick the preferred id if it is free, otherwise the next free one in bit-reversed order.

        That order spreads consecutive joiners around the ring, and the counter reuses freed ids
        last.
        """
        size = self.settings.id_space
        if len(self._holders) >= self._limit:
            return None
        if wish is not None and wish < size and wish not in self._holders:
            return wish
        while True:  # Terminates, because the table is not full.
            identity = self._bit_reversed(self._next_index)
            self._next_index = (self._next_index + 1) % (1 << self._bits)
            if identity < size and identity not in self._holders:
                return identity

    def _bit_reversed(self, index: int) -> int:
        return int(format(index, f"0{self._bits}b")[::-1], 2) if self._bits else 0

    def _extend(self, identity: int, holder: LeaseHolder, now: Instant) -> None:
        """Restart a lease. All have the same duration, so this one now expires last."""
        holder.until_ns = now + self.settings.lease_ns
        self._leases.pop(identity, None)
        self._leases[identity] = None

    def _hold(self, identity: int, holder: LeaseHolder, now: Instant) -> None:
        self._extend(identity, holder, now)
        self._holders[identity] = holder
        self._by_guid[holder.guid] = identity
        self._by_addr[holder.addr] = identity
        self._record_change(identity, holder)

    def _record_change(self, identity: int, holder: LeaseHolder | None) -> None:
        if self.changed is not None:
            self.changed[identity] = holder

    def _vacate_address(self, addr: Address, identity: int | None = None) -> None:
        """Free another id's lease at this address: its holder can no longer be listening there."""
        previous = self._by_addr.get(addr)
        if previous is not None and previous != identity:
            self._free(previous)

    def _move(self, identity: int, addr: Address, now: Instant) -> None:
        holder = self._holders[identity]
        if self._by_addr.get(holder.addr) == identity:
            del self._by_addr[holder.addr]
        if holder.addr != addr:
            self._record_change(identity, holder)
        holder.addr = addr
        self._extend(identity, holder, now)
        self._by_addr[addr] = identity

    def _free(self, identity: int) -> None:
        holder = self._holders.pop(identity)
        del self._leases[identity]
        self._record_change(identity, None)
        if self._by_guid.get(holder.guid) == identity:
            del self._by_guid[holder.guid]
        if self._by_addr.get(holder.addr) == identity:
            del self._by_addr[holder.addr]

    def _expire_leases(self, now: Instant) -> None:
        while self._leases and self._first_lease_end(now) < now:
            self._free(next(iter(self._leases)))

    def _first_lease_end(self, now: Instant) -> int:
        first = next(iter(self._leases), None)
        return now if first is None else self._holders[first].until_ns

    @staticmethod
    def _ms_until(due_ns: int, now: Instant) -> int:
        return max(1, -(-(due_ns - now) // NS_PER_MS))

    def _renew(self, message: Renew, now: Instant) -> RenewOk | RenewNo:
        if message.id >= self.settings.id_space:
            return RenewNo(message.id, message.inc)
        holder = self._holders.get(message.id)
        if holder is not None and holder.inc > message.inc:
            return RenewNo(message.id, message.inc)
        at_address = self._by_addr.get(message.addr)
        if (
            at_address is not None
            and at_address != message.id
            and self._holders[at_address].inc >= message.inc
        ):
            return RenewNo(message.id, message.inc)
        self._vacate_address(message.addr, message.id)
        if holder is not None and holder.guid != message.guid:
            self._free(message.id)
            holder = None
        if holder is None:
            other = self._by_guid.get(message.guid)
            if other is not None:  # The participant has since leased another id.
                return RenewNo(message.id, message.inc)
            if len(self._holders) >= self._limit:
                return RenewNo(message.id, message.inc)
            self._hold(message.id, LeaseHolder(message.guid, message.inc, message.addr, 0), now)
        else:
            holder.inc = message.inc
            self._move(message.id, message.addr, now)
        return RenewOk(message.id, message.inc, self._members(message.id))

    def _advance_epoch(self, inc: int) -> None:
        """Ensure that all future incarnations are higher than this one. [FDP/1 R1]"""
        epoch = inc >> EPOCH_SHIFT
        if epoch > EPOCH_MAX:
            raise RemoteProtocolError(
                f"incarnation {inc} of epoch {epoch}: epochs are at most {EPOCH_MAX}"
            )
        if inc > (self._epoch << EPOCH_SHIFT) + self._counter:
            self._epoch = epoch + 1
            self._counter = 0
