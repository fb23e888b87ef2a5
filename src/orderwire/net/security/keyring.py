"""The datagram keys of one member or relay, applied where datagrams enter and leave its sockets.

Each sender creates its keys and sends them over the peer's TLS connection. Each direction therefore
has its own key, and a reconnection replaces it. The multicast key is replaced whenever a peer
connects or leaves, so a former member cannot read later datagrams.

A datagram that cannot be accepted is dropped and counted: as `altered` if it fails authentication,
as `replayed` if it is a duplicate or older than the replay window, and as `foreign` if it is
unencrypted or its key does not arrive in time.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable

from orderwire.base import Instant
from orderwire.base.caches import trim
from orderwire.net.datagram import Address, Merged
from orderwire.net.identity import Identity
from orderwire.net.security.records import (
    HEADER,
    MULTICAST,
    OVERHEAD_BYTES,
    UNICAST,
    Opener,
    Sealer,
    new_key,
)

Received = Callable[[memoryview, Address, Instant], None]

KEYS_MAX = 16
"""Unicast keys, and multicast keys, kept per peer for datagrams in flight during a key change."""
EARLY_MAX = 256
EARLY_S = 0.25
"""A datagram can overtake its key. This many wait this long before they count as foreign."""


class SessionKeys:
    """The keys shared with an authenticated peer. `send_key` writes to the peer's TLS stream."""

    def __init__(self, identity: Identity, send_key: Callable[[bytes], object]) -> None:
        self.identity = identity
        self.send_key = send_key
        self.openers: dict[int, dict[int, Opener]] = {UNICAST: {}, MULTICAST: {}}
        """The peer's latest `KEYS_MAX` keys of each kind, by key id, the oldest first."""
        self.rekey()

    def rekey(self) -> None:
        """Send to this peer under a new key."""
        key = new_key()
        self.sealer = Sealer(key)
        self.send_key(bytes([UNICAST]) + key)


class Keyring:
    """Encrypts by destination address, and passes only authentic datagrams to `received`.

    Holders of a multicast key could read and forge everything under it, so peers with restricted
    topics never get it. They are sent a unicast copy instead.
    """

    overhead_bytes = OVERHEAD_BYTES

    def __init__(
        self,
        identity: Identity,
        received: Received,
        drained: Callable[[], None],
        rejected: Counter[str],
        group: Address | None = None,
    ) -> None:
        """`rejected` counts "altered", "replayed" and "foreign"; `group` is for multicast."""
        self.sessions: dict[Address, SessionKeys] = {}
        self.on_plaintext: Callable[[memoryview, Address, Instant], bool] | None = None
        """Sees unencrypted datagrams, and returns whether it accepted one."""
        self._restricted = identity.restricted
        self._received = received
        self._drained = drained
        self._rejected = rejected
        self._group = group
        self._group_sealer: Sealer | None = None
        """None if the next multicast datagram needs a new key."""
        self._own_ids: deque[int] = deque(maxlen=KEYS_MAX)
        """Our multicast keys' ids, by which we ignore our own datagrams when they loop back."""
        self._unicast_only: list[Address] = []
        self._loop = asyncio.get_running_loop()
        self._early: deque[tuple[float, memoryview, Address, Instant]] = deque()
        """Datagrams that wait for their key, in the order of their deadlines."""
        self._timer: asyncio.TimerHandle | None = None

    def connect(
        self, address: Address, identity: Identity, send_key: Callable[[bytes], object]
    ) -> None:
        """Start a session with a peer whose address is known."""
        old, session = self.sessions.get(address), SessionKeys(identity, send_key)
        if old is not None and old.identity == identity:
            session.openers = old.openers
        self.sessions[address] = session
        self._group_sealer = None

    def detach(self, address: Address | None) -> None:
        """Discard the keys of the peer at this address, if any."""
        if address is not None and address in self.sessions:
            del self.sessions[address]
            self._group_sealer = None

    def move(self, old: Address, new: Address) -> None:
        """Keep a peer's keys although its datagrams use another address from now on."""
        self.sessions[new] = self.sessions.pop(old)
        self._group_sealer = None

    def rekey(self) -> None:
        """Replace all sending keys."""
        self._group_sealer = None
        for session in self.sessions.values():
            session.rekey()

    def add_key(self, session: SessionKeys, message: memoryview) -> None:
        """Take what the peer passed to its `send_key`. Raises RemoteProtocolError."""
        opener = Opener(message[1:])
        openers = session.openers[MULTICAST if message[0] == MULTICAST else UNICAST]
        openers.setdefault(opener.key_id, opener)
        trim(openers, KEYS_MAX)
        if self._early:
            early, self._early = self._early, deque()
            for entry in early:
                if HEADER.unpack_from(entry[1])[1] == opener.key_id:
                    self.receive(*entry[1:])
                else:
                    self._early.append(entry)
            self._drained()

    def protect(self, data: list[bytes], address: Address) -> list[tuple[list[bytes], Address]]:
        """Return the records to send, by address: none to a peer that has not authenticated."""
        session = self.sessions.get(address)
        if session is not None:
            return [(list(map(session.sealer.seal, data)), address)]
        if address != self._group:
            return []
        sealer = self._group_sealer or self._new_group_key()
        copies = [copy for peer in self._unicast_only for copy in self.protect(data, peer)]
        return [(list(map(sealer.seal, data)), address), *copies]

    def _new_group_key(self) -> Sealer:
        key = new_key()
        sealer = self._group_sealer = Sealer(key, MULTICAST)
        self._own_ids.append(sealer.key_id)
        self._unicast_only = []
        for address, session in self.sessions.items():
            if session.identity.restricted:
                self._unicast_only.append(address)
            else:
                session.send_key(bytes([MULTICAST]) + key)
        return sealer

    def receive(self, record: memoryview, address: Address, arrived: Instant) -> None:
        """Take a datagram from a socket."""
        if len(record) < OVERHEAD_BYTES or not UNICAST <= record[0] <= MULTICAST:
            if self.on_plaintext is None or not self.on_plaintext(record, address, arrived):
                self._rejected["foreign"] += 1
            return
        kind, key_id, number, length = HEADER.unpack_from(record)
        session = self.sessions.get(address)
        if session is None or key_id not in session.openers[kind]:
            if kind == UNICAST or not (self._restricted or key_id in self._own_ids):
                self._hold(record, address, arrived)
            return
        data = session.openers[kind][key_id].open(record, number, length)
        if isinstance(data, str):
            self._rejected[data] += 1
            return
        self._received(memoryview(data), address, arrived)

    def merged(
        self,
        received: Merged,
        buffer: bytes | bytearray,
        end: int,
        stride: int,
        address: Address,
        arrived: Instant,
    ) -> None:
        """Take records that the kernel merged, and pass on those of equal size together."""
        records, session = memoryview(buffer)[:end], self.sessions.get(address)
        opened: list[bytes] = []
        if session is not None and stride > OVERHEAD_BYTES and records[0] == UNICAST:
            opener = session.openers[UNICAST].get(HEADER.unpack_from(records)[1])
            opened = [] if opener is None else opener.open_run(records, stride)
        if opened:
            data = b"".join(opened)
            received(data, len(data), stride - OVERHEAD_BYTES, address, arrived)
        for at in range(len(opened) * stride, end, stride):
            self.receive(records[at : at + stride], address, arrived)

    def _hold(self, record: memoryview, address: Address, arrived: Instant) -> None:
        if len(self._early) >= EARLY_MAX:
            self._early.popleft()
            self._rejected["foreign"] += 1
        due = self._loop.time() + EARLY_S
        self._early.append((due, memoryview(bytes(record)), address, arrived))
        if self._timer is None:
            self._timer = self._loop.call_at(due, self._expire)

    def _expire(self) -> None:
        early = self._early
        while early and early[0][0] <= self._loop.time():
            early.popleft()
            self._rejected["foreign"] += 1
        self._timer = self._loop.call_at(early[0][0], self._expire) if early else None
