"""The views of a group in ZooKeeper.  [S003:dec.1]

Below `/orderwire/groups/GROUP`:

    members/ID      ephemeral, one for every live process; its czxid is the incarnation
    relays/r-…      ephemeral, one for every relay; the oldest is used, the others stand by
    state/view      the newest view, changed by compare-and-set
    state/left-…    one for every member that was expelled, while it is in `view`
    state/unanimous-…   one for every member, for as long; peers expect it (see `view_rules`)

When the live members differ from the view, any process may propose the next view according to
`view_rules`. The first successful write decides it for all.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from urllib.parse import quote

import msgspec

from orderwire.base import (
    GROUP_SIZE_MAX,
    NS_PER_MS,
    NS_PER_S,
    LocalProtocolError,
    ProcessId,
)
from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.total.core.pdu import Epoch, Member
from orderwire.messaging.total.core.view_rules import (
    Entrant,
    RelayAt,
    StoredView,
    next_view,
)
from orderwire.net.addresses import looked_up, split_address
from orderwire.net.zookeeper.access import GROUP_SESSION_MS, ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import (
    BadVersion,
    NoZnode,
    ZnodeExists,
    ZnodeFailure,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import ZnodeFolder
from orderwire.net.zookeeper.scope import SessionScope

_LOG = logging.getLogger(__name__)

ROOT = "/orderwire/groups"
PROPOSE_NS = 30 * NS_PER_MS
"""The delay before proposing a view, per rank in the order of member ids."""
SESSION_NS = GROUP_SESSION_MS * NS_PER_MS
"""The default session timeout, after which an unresponsive process loses its membership."""
_PROBES_PER_SESSION = 5
_EXPELLED: Epoch = (1 << 62, 0)
"""Recorded as an expelled member's last epoch."""
_FAILED = (ZookeeperUnavailable, ZookeeperRefused, ZnodeFailure)


class _MemberData(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    installed: int = -1


class _Leaver(msgspec.Struct, frozen=True):
    member: Member
    epoch: Epoch


class _RelayData(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    address: str


def group_path(group: str) -> str:
    """Return the folder of a group, whatever characters its name has.

    Raises LocalProtocolError.
    """
    if not 0 < len(group) <= 200:
        raise LocalProtocolError(f"invalid group name {group!r}: expected 1 to 200 characters")
    return f"{ROOT}/{quote(group, safe='').replace('.', '%2E')}"


class _Registered:
    """The ZooKeeper session and group folders that both members and relays need."""

    def __init__(
        self,
        ensemble: str,
        group: str,
        client: ClientSettings | None,
        access: ZookeeperAccess | None,
    ) -> None:
        self.path = group_path(group)
        self._group = group
        self.client = ZookeeperClient(
            ensemble,
            client or ClientSettings(session_ns=SESSION_NS),
            access=access,
            on_session=self._on_session,
        )
        self.scope = SessionScope(self.client)
        self._probing: asyncio.Task[None] | None = None

    async def _probe(self) -> None:
        """Leave an unresponsive server in time to continue the session on another.

        kazoo needs two thirds of the session timeout to notice, counted from the latest request.
        """
        client = self.client
        while True:
            interval_s = client.session_ns / NS_PER_S / _PROBES_PER_SESSION
            await asyncio.sleep(interval_s)
            if client.session is ZkSession.CONNECTED:
                try:
                    async with asyncio.timeout(interval_s):
                        with contextlib.suppress(*_FAILED):
                            await client.exists(self.path)
                except TimeoutError:
                    client.hang_up()

    async def _open(self) -> None:
        await self.client.open()
        if "," in self.client.ensemble:
            self._probing = asyncio.create_task(self._probe())
        for name in ("members", "relays", "state"):
            await self.client.ensure(f"{self.path}/{name}")

    async def close(self) -> None:
        """End the session, which deletes its ephemeral znodes."""
        self.scope.cancel()
        if self._probing is not None:
            self._probing.cancel()
        await self.client.close()

    def _on_session(self, session: ZkSession) -> None:
        raise NotImplementedError


class GroupViews(_Registered):
    """One process's part in the views of its group. See `ViewService`."""

    def __init__(
        self,
        ensemble: str,
        group: str,
        *,
        least: int = 1,
        client: ClientSettings | None = None,
        access: ZookeeperAccess | None = None,
    ) -> None:
        """Prepare to take part in a group, whose first view requires `least` members."""
        super().__init__(ensemble, group, client, access)
        self.view = StoredView()
        self.me: Member | None = None
        self.malformed = 0
        self.on_blocked: Callable[[str], None] = _LOG.error
        """Called with the reason when this member is expelled, or its session has ended."""
        self.server_host = "127.0.0.1"
        self.id_kept_ns = SESSION_NS if client is None else client.session_ns
        self._grace_s = self.id_kept_ns / NS_PER_S
        self._checking: asyncio.Task[None] | None = None
        self.on_view: Callable[[StoredView], None] = lambda view: None
        self._least = least
        self._installed = -1
        self._members = ZnodeFolder(self.scope, f"{self.path}/members", self._changed)
        self._relays = ZnodeFolder(self.scope, f"{self.path}/relays", self._changed)
        self._state = ZnodeFolder(self.scope, f"{self.path}/state", self._changed)
        self._proposing: asyncio.Task[None] | None = None
        self._expelling: set[Member] = set()

    async def enter(self) -> Member:
        """Register this process under the lowest id that is free; return id and incarnation.

        Raises ZookeeperUnavailable, ZookeeperRefused, LocalProtocolError.
        """
        await self._open()
        with contextlib.suppress(OSError):  # another server of the ensemble has responded
            first = self.client.ensemble.partition("/")[0].partition(",")[0]
            _, (self.server_host, _) = await looked_up(first)
        with contextlib.suppress(ZnodeExists):
            await self.client.create(f"{self.path}/state/view", msgspec.json.encode(StoredView()))
        data = msgspec.json.encode(_MemberData())
        taken = set(await self.client.children(f"{self.path}/members"))
        for process in range(GROUP_SIZE_MAX):
            if str(process) in taken:
                continue
            path = f"{self.path}/members/{process}"
            try:
                await self.client.create(path, data, ephemeral=True)
            except ZnodeExists:
                continue
            znode = await self.client.get(path)
            self.me = Member(ProcessId(process), znode.created_zxid)
            with contextlib.suppress(ZnodeExists):
                await self.client.create(f"{self.path}/state/unanimous-{znode.created_zxid}", b"")
            self._watch()
            return self.me
        raise LocalProtocolError(f"all {GROUP_SIZE_MAX} ids of the group are taken")

    def _watch(self) -> None:
        self.scope.live = True
        for folder in (self._state, self._relays, self._members):
            folder.kick()

    def look_again(self) -> None:
        """Reread the live members and relays, because a member does not respond."""
        self._members.again()
        self._relays.again()

    def installed(self, number: int) -> None:
        """Publish that this process has installed a view."""
        self._installed = number
        self.scope.spawn(self._publish_installed())

    async def _publish_installed(self) -> None:
        while True:
            assert self.me is not None
            number = self._installed
            data = msgspec.json.encode(_MemberData(number))
            try:
                await self.client.set(f"{self.path}/members/{self.me.process}", data)
            except NoZnode:
                return
            except _FAILED as error:
                self.scope.failed(error)
                await asyncio.sleep(0.1)
                continue
            if number == self._installed:
                return

    async def leave(self) -> None:
        """End the session. The member must have stopped."""
        await self.close()

    def silent(self, process: int, silent_ns: int) -> None:
        """Expel a member that has not responded for a session timeout.

        Its session does not expire if only its event loop hangs or its path to the relay is cut.
        """
        if silent_ns < self._grace_s * NS_PER_S or not self.scope.usable:
            return
        entrant = self.alive().get(ProcessId(process))
        if entrant is None or entrant.member not in self.view.members:
            return
        if entrant.member not in self._expelling:
            self._expelling.add(entrant.member)
            self.scope.spawn(self._expel(entrant.member, silent_ns))

    async def _expel(self, member: Member, silent_ns: int) -> None:
        _LOG.warning(
            "removing member %d from group %r: it has not responded for %.1f s",
            member.process,
            self._group,
            silent_ns / NS_PER_S,
        )
        path = f"{self.path}/state/left-{member.process}-{member.incarnation}"
        try:
            with contextlib.suppress(ZnodeExists):
                await self.client.create(path, msgspec.json.encode(_Leaver(member, _EXPELLED)))
        except _FAILED as error:
            self.scope.failed(error)
            self._expelling.discard(member)

    def _leavers(self) -> dict[str, _Leaver]:
        found = {}
        for name, znode in self._state.znodes.items():
            if name.startswith("left-"):
                try:
                    found[name] = msgspec.json.decode(znode.data, type=_Leaver)
                except UNREADABLE:
                    self.malformed += 1
        return found

    async def _report_stall(self) -> None:
        """Report that no relay is registered, unless one appears within the grace period."""
        await asyncio.sleep(self._grace_s)
        _LOG.warning("waiting for a view: %s", self.lacking())

    def lacking(self) -> str:
        """Describe what this process waits for before it is in a view."""
        where = f"group {self._group!r} at ZooKeeper {self.client.ensemble}"
        if self.me is None or "view" not in self._state.znodes:
            return f"no response from ZooKeeper at {self.client.ensemble}"
        if not self._live_relays():
            return f"no relay is registered for {where} (orderwire channel --zookeeper … --group …)"
        alive = len(self.alive())
        if not self.view.members and alive < self._least:
            return f"only {alive} of {self._least} required members have joined {where}"
        return f"could not form a view of {where} that includes this member"

    def _on_session(self, session: ZkSession) -> None:
        if not self.scope.live:
            return
        if session is ZkSession.LOST:
            self.scope.cancel()
            self.on_blocked("its ZooKeeper session has ended")
        elif session is ZkSession.CONNECTED:
            for folder in (self._state, self._relays, self._members):
                folder.again()

    # ------------------------------------------------------------------ views

    def _changed(self, _: set[str]) -> None:
        if self.me is not None and _Leaver(self.me, _EXPELLED) in self._leavers().values():
            self.scope.cancel()
            self.on_blocked(
                "it did not respond to the other members for a session timeout; its event loop was "
                "blocked, or it could not reach the relay"
            )
            return
        znode = self._state.znodes.get("view")
        if znode is not None:
            try:
                view = msgspec.json.decode(znode.data, type=StoredView)
            except UNREADABLE:
                self.malformed += 1
                return
            if view.number > self.view.number:
                self.view = view
                self._expelling.intersection_update(view.members)
                self.on_view(view)
        if not self.scope.live:
            return
        if not self._live_relays():
            self._checking = self._checking or self.scope.spawn(self._report_stall())
        elif self._checking is not None:
            self._checking.cancel()
            self._checking = None
        if self._proposing is None and self._next() is not None:
            self._proposing = self.scope.spawn(self._propose())
            self._proposing.add_done_callback(self._proposed)

    def _proposed(self, _: "asyncio.Task[None]") -> None:
        self._proposing = None
        if self.scope.live:  # Changes that arrived while the task ended are still unhandled.
            self._changed(set())

    def alive(self) -> dict[ProcessId, Entrant]:
        """Return the registered members that have neither left nor been expelled."""
        found = {}
        left = {each.member for each in self._leavers().values()}
        for name, znode in self._members.znodes.items():
            try:
                process = int(name)
                data = msgspec.json.decode(znode.data, type=_MemberData)
            except (ValueError, *UNREADABLE):
                self.malformed += 1
                continue
            if 0 <= process < GROUP_SIZE_MAX and znode.owner:
                member = Member(ProcessId(process), znode.created_zxid)
                if member not in left:
                    found[member.process] = Entrant(member, max(data.installed, -1))
        return found

    def _live_relays(self) -> list[RelayAt]:
        """Return the live relays, oldest first."""
        found = []
        for znode in sorted(self._relays.znodes.values(), key=lambda znode: znode.created_zxid):
            try:
                data = msgspec.json.decode(znode.data, type=_RelayData)
                split_address(data.address)
            except (LocalProtocolError, *UNREADABLE):
                self.malformed += 1
                continue
            found.append(RelayAt(data.address, znode.created_zxid))
        return found

    def _next(self) -> StoredView | None:
        assert self.me is not None
        if "view" not in self._state.znodes:
            return None
        relays = self._live_relays()
        return next_view(self.view, self.alive(), relays, self.me.process, least=self._least)

    async def _forget_leavers(self, view: StoredView) -> None:
        named = {member for each in view.since() for member in each.members}
        sessions = {znode.created_zxid for znode in self._members.znodes.values()}
        for name, leaver in self._leavers().items():
            if leaver.member not in named and leaver.member.incarnation not in sessions:
                with contextlib.suppress(NoZnode):
                    await self._state.remove(name)
        # The lists here may lag, but only by members that are newer than the view's.
        in_use = sessions | {each.incarnation for each in named}
        newest = max((each.incarnation for each in named), default=0)
        for name in list(self._state.znodes):
            number = name.removeprefix("unanimous-")
            if number.isdecimal() and int(number) < newest and int(number) not in in_use:
                with contextlib.suppress(NoZnode):
                    await self._state.remove(name)

    async def _propose(self) -> None:
        """Write the next view, unless another member does so first."""
        assert self.me is not None
        rank = sorted(self.alive()).index(self.me.process) if self.me.process in self.alive() else 0
        while True:
            await asyncio.sleep((1 + rank) * PROPOSE_NS / NS_PER_S)
            view = self._next()
            if view is None:
                return
            version = self._state.znodes["view"].version
            try:
                await self._state.put("view", msgspec.json.encode(view), version)
                _LOG.info("view %d: members %s", view.number, [m.process for m in view.members])
                await self._forget_leavers(self.view)
            except BadVersion:
                pass
            except _FAILED as error:
                self.scope.failed(error)
            try:
                await self._state.read("view")
            except _FAILED as error:
                self.scope.failed(error)


class RelayPlace(_Registered):
    """A relay's registration in its group. Each registration calls `renewed(incarnation)`."""

    def __init__(
        self,
        ensemble: str,
        group: str,
        address: str,
        *,
        renewed: Callable[[int], None],
        client: ClientSettings | None = None,
        access: ZookeeperAccess | None = None,
    ) -> None:
        super().__init__(ensemble, group, client, access)
        self.address = address
        self._renewed = renewed

    async def enter(self) -> None:
        """Register this relay. Raises ZookeeperUnavailable, ZookeeperRefused."""
        await self._open()
        await self._register_relay()
        self.scope.live = True

    async def _register_relay(self) -> None:
        data = msgspec.json.encode(_RelayData(self.address))
        path = await self.client.create(
            f"{self.path}/relays/r-", data, ephemeral=True, sequence=True
        )
        self._renewed((await self.client.get(path)).created_zxid)

    def _on_session(self, session: ZkSession) -> None:
        if session is ZkSession.LOST and self.scope.live:
            self.scope.spawn(self._register_relay_again())

    async def _register_relay_again(self) -> None:
        while True:
            try:
                await self._register_relay()
            except _FAILED as error:
                self.scope.failed(error)
                await asyncio.sleep(0.2)
            else:
                return
