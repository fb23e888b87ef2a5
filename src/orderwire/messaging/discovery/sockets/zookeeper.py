"""ZooKeeper as the bootstrap server: it assigns ids, orders joins and lists members. [S002]

A joining participant creates its znode and lists all others in one request. It sets no watch,
because n joins would cause n²/2 notifications. Instead, it lists them again periodically, in place
of a lease renewal, and contacts any new members. [FDP/1 R16] See `zookeeper_entries` for the
format.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError, parsed
from orderwire.base.backoff import Backoff
from orderwire.messaging.discovery.core.commands import Granted, IdWanted, Meet
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.messages import Contact
from orderwire.messaging.discovery.core.settings import ID_SPACE_MAX, MEMBERS_MAX
from orderwire.messaging.discovery.sockets.zookeeper_entries import (
    DomainData,
    Folder,
    ZnodeEntry,
    domain_path,
    is_before,
)
from orderwire.net.addresses import split_address
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import (
    NoZnode,
    SessionExpired,
    ZnodeExists,
    ZookeeperRefused,
    ZookeeperUnavailable,
)

_LOG = logging.getLogger(__name__)

_CLAIMS_MAX = 100
"""Attempts to claim a random id before the ids in use are read again."""


class BootstrapTimes(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Intervals between ZooKeeper requests, in nanoseconds."""

    refresh_ns: int = 10 * NS_PER_S
    """Interval between reads of the member list, with a jitter of ±50 %."""
    retry_min_ns: int = 100 * NS_PER_MS
    retry_max_ns: int = 5 * NS_PER_S
    """Bounds of the exponential backoff after a failure."""


class ZookeeperBootstrap:
    """Gives one participant its id: drives an `FdpNode` with an `ExternalIdSource`.

    `submit`, usually that of a `DiscoveryHost`, is called on the event loop with `Granted` and
    `Meet`. Pass each `IdWanted` indication to `wanted`. A ZooKeeper outage blocks only joining
    participants. Call `close` before ending the node, so that those do not find it any more.
    """

    def __init__(
        self,
        ensemble: str,
        domain: str,
        address: Address,
        submit: Callable[[Granted | Meet], None],
        *,
        id_space: int = ID_SPACE_MAX,
        wish: int | None = None,
        times: BootstrapTimes | None = None,
        client: ClientSettings | None = None,
        access: ZookeeperAccess | None = None,
    ) -> None:
        """`address` is the advertised address. A new domain is created with `id_space`.

        Raises LocalProtocolError.
        """
        split_address(address)
        if not 1 <= id_space <= ID_SPACE_MAX:
            raise LocalProtocolError(f"id_space={id_space} must be from 1 to 2**64")
        if wish is not None and not 0 <= wish < id_space:
            raise LocalProtocolError(f"wish={wish} must be below the id space of {id_space}")
        self.client = ZookeeperClient(ensemble, client, access=access, on_session=self._on_session)
        self.malformed = 0
        """Invalid znodes, counted at each read."""
        self.granted = 0
        self.entered = 0
        """How many times this participant has created its znode."""
        self.trouble: str | None = None
        """Why ZooKeeper is unusable at present, or None."""
        self._domain = domain
        self._address = address
        self._submit = submit
        self._id_space = id_space
        self._wish = wish
        self._times = times or BootstrapTimes()
        self._nonce = secrets.token_hex(8)
        self._rng = Random(self._nonce)
        self._lost_inc: int | None = None
        """While an id is wanted: the incarnation that has lost its id."""
        self._held: tuple[int, int] | None = None
        self._known: Folder | None = None
        self._tried = False
        """Whether an earlier attempt may have left znodes."""
        self._name: str | None = None
        """The name of our znode in this session."""
        self._claim: str | None = None
        """The path of the id znode that we last tried to create."""
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start connecting."""
        await self.client.open()
        self._task = asyncio.get_running_loop().create_task(self._work())
        self._task.add_done_callback(_report)

    async def close(self) -> None:
        """End the session, which deletes the participant's znodes."""
        task, self._task = self._task, None
        try:
            if task is not None:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
        finally:
            await self.client.close()

    def wanted(self, indication: IdWanted) -> None:
        """Obtain an id for the node, which has none."""
        self._lost_inc = indication.lost_inc
        self._held = None
        self._changed.set()

    def _on_session(self, session: ZkSession) -> None:
        if session is ZkSession.LOST:
            self._known = self._name = None  # The ensemble may have lost its data.
        self._changed.set()

    # -- the work ---------------------------------------------------------------------------

    async def _work(self) -> None:
        times = self._times
        backoff = Backoff(min(times.retry_min_ns, times.retry_max_ns), times.retry_max_ns)
        while True:
            pause_ns: float = self._refresh_ns()
            try:
                self._changed.clear()
                await self._step()
                if self.trouble is not None:
                    _LOG.info(
                        "reconnected to ZooKeeper at %s for %s", self.client.ensemble, self._domain
                    )
                backoff.reset()
                self.trouble = None
            except (ZookeeperUnavailable, ZookeeperRefused, NoZnode, _Unusable) as error:
                if isinstance(error, NoZnode):
                    self._known = None
                if self.trouble is None:
                    _LOG.warning("domain %s continues without ZooKeeper: %s", self._domain, error)
                self.trouble = str(error)
                pause_ns = backoff.next()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_ns / NS_PER_S):
                    await self._changed.wait()

    def _refresh_ns(self) -> int:
        half = self._times.refresh_ns // 2
        return half + self._rng.randrange(2 * half + 1)

    async def _step(self) -> None:
        """Obtain an id if one is wanted; otherwise check our znode and report the members."""
        if self._lost_inc is None and self._held is None:
            return
        folder = await self._folder()
        if self._lost_inc is not None:
            await self._grant(folder)
            return
        assert self._held is not None
        entries = await self._entries(folder)
        if self._name is None or not any(name == self._name for _, name in entries):
            await self._register_again(folder, *self._held)
            entries = await self._entries(folder)
        members = self._contacts(folder, entries, None)
        if self._held is not None and members:
            self._submit_if_open(Meet(members))

    def _submit_if_open(self, command: Granted | Meet) -> None:
        try:
            self._submit(command)
        except LocalProtocolError as error:  # The host is closed, and `close` will follow.
            _LOG.debug("domain %s: %s", self._domain, error)

    async def _folder(self) -> Folder:
        """Return the domain's folder, creating it if necessary."""
        if self._known is not None:
            return self._known
        path = domain_path(self._domain)
        place = f"{path}/participants"
        try:
            node = await self.client.get(place)
        except NoZnode:
            await self.client.ensure(place, msgspec.json.encode(DomainData(self._id_space)))
            node = await self.client.get(place)
        holds = f"{place} contains invalid data {node.data[:100]!r}"
        data = parsed(msgspec.json.Decoder(DomainData).decode, node.data, holds, _Unusable)
        if not 1 <= data.id_space <= self._id_space:
            raise _Unusable(
                f"{place} is a domain with {data.id_space} ids; expected 1 to {self._id_space}"
            )
        self._known = Folder(path, data.id_space, node.created_ms // 1_000)
        return self._known

    async def _grant(self, folder: Folder) -> None:
        """Register a new incarnation, and give the node its id and the earlier members."""
        lost_inc = self._lost_inc
        lost = self.client.sessions_lost
        if self._tried:
            await self._withdraw(folder)
        self._tried = True
        identity = None
        if folder.id_space != ID_SPACE_MAX:
            identity = await self._claim_free_id(folder)
        entry = await self._register(folder, identity, None, lost)
        own = folder.contact(entry)
        assert own is not None
        members = self._contacts(folder, await self._entries(folder), entry.number)
        if self._lost_inc != lost_inc:
            return
        self._lost_inc = None
        self._held = (own.id, own.inc)
        self.granted += 1
        self._submit_if_open(Granted(own.id, own.inc, folder.id_space, members))

    async def _register_again(self, folder: Folder, identity: int, inc: int) -> None:
        """Register the same id after a session has ended, unless another member has claimed it.

        In that case the node learns of the conflict from that member, and requests a new id.
        [R11.1]
        """
        lost = self.client.sessions_lost
        await self._withdraw(folder)  # An abandoned session may have left znodes.
        if folder.id_space != ID_SPACE_MAX and not await self._try_claim(folder, identity):
            return
        await self._register(folder, identity, inc, lost)

    async def _register(
        self, folder: Folder, identity: int | None, inc: int | None, lost: int
    ) -> ZnodeEntry:
        """Create our znode. Raises SessionExpired if `client.sessions_lost` is no longer `lost`."""
        wish = ZnodeEntry(self._address, self._nonce, identity, inc, 0)
        path = await self.client.create(
            f"{folder.participants}/{wish.prefix()}", ephemeral=True, sequence=True
        )
        if self.client.sessions_lost != lost:  # The folder may be a new one, with another epoch.
            raise SessionExpired("the session expired while the participant was registering")
        self.entered += 1
        self._name = path.rpartition("/")[2]
        entry = ZnodeEntry.parse(self._name)
        assert entry is not None, path
        return entry

    async def _withdraw(self, folder: Folder) -> None:
        """Delete our znodes, which remain after a lost id or a lost response."""
        for entry, name in await self._entries(folder):
            if entry.nonce == self._nonce:
                with contextlib.suppress(NoZnode):
                    await self.client.delete(f"{folder.participants}/{name}")
        self._name = None
        if self._claim is not None:
            with contextlib.suppress(NoZnode):
                if (await self.client.get(self._claim)).data == self._nonce.encode():
                    await self.client.delete(self._claim)
            self._claim = None

    # -- ids of a small space ---------------------------------------------------------------

    async def _claim_free_id(self, folder: Folder) -> int:
        """Claim a free id, preferably the wished one. Raises _Unusable if none is found."""
        taken: set[int] = set()
        with contextlib.suppress(NoZnode):  # No id has been claimed yet.
            taken.update(map(folder.taken, await self.client.children(folder.ids)))
        taken.discard(-1)
        if self._wish is not None and self._wish < folder.id_space:
            if await self._try_claim(folder, self._wish):
                return self._wish
            taken.add(self._wish)
        for _ in range(_CLAIMS_MAX):
            if len(taken) >= folder.id_space:
                break
            identity = self._pick_free_id(folder, taken)
            if await self._try_claim(folder, identity):
                return identity
            taken.add(identity)
        raise _Unusable(f"all {folder.id_space} ids of domain {self._domain!r} are taken")

    def _pick_free_id(self, folder: Folder, taken: set[int]) -> int:
        """Pick a free id at random, so that ids do not follow the order of joining. [FDP/1 R1]"""
        start = self._rng.randrange(folder.id_space)
        for step in range(len(taken) + 1):
            identity = (start + step) % folder.id_space
            if identity not in taken:
                return identity
        raise AssertionError((folder, len(taken)))

    async def _try_claim(self, folder: Folder, identity: int) -> bool:
        """Create the id's znode; return False if it exists."""
        path = folder.id_path(identity)
        self._claim = path
        try:
            try:
                await self.client.create(path, self._nonce.encode(), ephemeral=True)
            except NoZnode:
                await self.client.ensure(folder.ids)
                await self.client.create(path, self._nonce.encode(), ephemeral=True)
        except ZnodeExists:
            self._claim = None
            return False
        return True

    # -- the member list --------------------------------------------------------------------

    async def _entries(self, folder: Folder) -> list[tuple[ZnodeEntry, str]]:
        """Read the participants' znodes, in no order."""
        entries: list[tuple[ZnodeEntry, str]] = []
        for name in await self.client.children(folder.participants):
            entry = ZnodeEntry.parse(name)
            if entry is None or folder.contact(entry) is None:
                self.malformed += 1
            elif len(entries) < MEMBERS_MAX:
                entries.append((entry, name))
        return entries

    def _contacts(
        self, folder: Folder, entries: list[tuple[ZnodeEntry, str]], before: int | None
    ) -> tuple[Contact, ...]:
        """Return the other members in order of joining, with each address's newest incarnation."""
        newest: dict[Address, tuple[int, Contact]] = {}
        for entry, _ in entries:
            contact = folder.contact(entry)
            assert contact is not None
            if entry.address == self._address or entry.nonce == self._nonce:
                continue
            if before is not None and not is_before(entry.number, before):
                continue
            known = newest.get(entry.address)
            if known is None or known[1].inc < contact.inc:
                newest[entry.address] = (entry.number, contact)
        return tuple(contact for _, contact in sorted(newest.values(), key=_by_number))


class _Unusable(Exception):
    """The domain's data is invalid or incompatible, or it has no free id."""


def _by_number(each: tuple[int, Any]) -> int:
    return each[0]


def _report(task: "asyncio.Task[None]") -> None:
    """Report an unexpected exception now, instead of when `close` awaits the task."""
    if not task.cancelled() and task.exception() is not None:
        context = {"message": "the ZooKeeper bootstrap failed", "exception": task.exception()}
        task.get_loop().call_exception_handler(context)
