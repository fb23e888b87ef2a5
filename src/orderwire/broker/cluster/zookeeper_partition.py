"""Watch one partition's znodes, and apply the local replica's effects to them.  [S004:4.6]

The znode `original` names the leader. `broker.coordination.partition` builds the transactions, each
conditional on the state last read, so a stale broker's write fails.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any, TypeAlias, assert_never

import msgspec

from orderwire.base import NS_PER_S
from orderwire.base.znodes import Operation, Znode
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.coordination.layout import PartitionPaths, SyncMark, decode_broker_id
from orderwire.broker.coordination.partition import (
    Seen,
    change_isr,
    depose,
    elect,
    elected,
    lose,
    replace,
    resign,
    seen,
    set_sync,
    switch,
)
from orderwire.broker.metadata.cluster import ClusterMember
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.effects import (
    ChangeIsr,
    Elect,
    Lock,
    RecordLoss,
    Replace,
    Resign,
    SetSync,
    SwitchIsr,
    Unlock,
)
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.net.zookeeper.errors import (
    MultiRefused,
    NoZnode,
    ZnodeExists,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.scope import ScopeWorker, SessionScope

EFFECTS_MAX = 256
"""Limit on queued effects. Further ones are dropped, and the view is reported again."""
_READS_MAX = 16
"""Consecutive inconsistent reads of the view before pausing."""


class Depose(msgspec.Struct, frozen=True):
    """Remove the leader znode of a broker incarnation whose process has exited."""

    broker: BrokerId
    incarnation: str


Coordinated: TypeAlias = (
    Elect | Resign | ChangeIsr | SwitchIsr | SetSync | RecordLoss | Replace | Lock | Unlock | Depose
)


class FollowedPartition(ScopeWorker):
    """Keeps a partition's view current, and applies effects one at a time, in order."""

    def __init__(
        self,
        scope: SessionScope,
        seer: ClusterMember,
        me: BrokerId,
        incarnation: str,
        topic: KafkaTopic,
        index: int,
        *,
        by_zookeeper: bool,
        metadata: LocalMetadata | None = None,
    ) -> None:
        """With `by_zookeeper`, `lock` and `syncEnd` drive the rounds, so they are watched too."""
        super().__init__(scope)
        self.topic = topic
        self.paths = PartitionPaths(topic.name, index)
        self.view: PartitionView | None = None
        """The last view reported in this session."""
        self.refused = 0
        """Updates that lost a compare-and-set, or were already known to be stale."""
        self.dropped = 0
        """Effects dropped because the queue was full."""
        self._listener = seer
        self._metadata = metadata
        self._me = me
        self._incarnation = incarnation
        self.index = index
        self._by_zookeeper = by_zookeeper
        self._state: Seen | None = None
        """The state last read or written in this session, with the versions for compare-and-set."""
        self._losses: tuple[Znode | None, Znode | None] = (None, None)
        """The `isr` znode, and the `lost` znode that was read after it."""
        self._deleted = False
        """The znodes are missing, so the worker idles until `again`."""
        self._view_due = True
        self._must_report = False
        """Report the next view even if unchanged: the replica awaits the outcome of an update."""
        self._sync_due = self._lock_due = by_zookeeper
        self._reported_sync_end: SyncMark | None = None
        self._reported_locks: set[str] = set()
        self._effects: deque[Coordinated] = deque()
        self._sync_start = (-1, -1)
        """(epoch, `syncStart`). Valid throughout an epoch that we lead: only the leader writes."""

    def carry_out(self, effect: Coordinated) -> None:
        """Queue an effect after the earlier ones."""
        if len(self._effects) >= EFFECTS_MAX:
            self.dropped += 1
            self.missed()
            return
        self._effects.append(effect)
        self.kick()

    def topic_changed(self, topic: KafkaTopic) -> None:
        """Take the topic's new state, and read the view again if it depends on the change."""
        before, index, self.topic = self.topic, self.index, topic
        if (
            before.replicas[index] != topic.replicas[index]
            or before.moves.get(index) != topic.moves.get(index)
            or (self._state is not None and self._state.switched > before.revision)
        ):
            self.again()

    def again(self) -> None:
        """Read everything again, which also sets the watches again."""
        self._deleted = False
        self._view_due = True
        self._sync_due = self._lock_due = self._by_zookeeper
        self.kick()

    def abandon(self) -> None:
        """Discard the effects and the state of a session that has ended."""
        super().abandon()
        self._effects.clear()
        self._state = self.view = self._reported_sync_end = None
        self._reported_locks.clear()
        self.again()

    def close(self) -> None:
        """Stop, because the topic was deleted."""
        self.abandon()
        self._deleted = True

    def pending(self) -> bool:
        """Whether a read or an effect is pending."""
        return not self._deleted and bool(
            self._view_due or self._effects or self._lock_due or self._sync_due
        )

    def missed(self) -> None:
        """After a failed step, read again and report the view, so that the replica can retry."""
        self._view_due = self._must_report = True
        self._sync_due = self._lock_due = self._by_zookeeper

    async def step(self) -> None:
        """Do one read or effect. A missing znode means that the topic is being deleted."""
        try:
            await self._step()
        except NoZnode:
            self._deleted = True

    async def _step(self) -> None:
        if self._view_due:
            self._view_due = False
            await self._read_view()
        elif self._effects and self._state is not None:
            effect = self._effects.popleft()
            try:
                await self._apply(effect, self._state)
            except (ZookeeperUnavailable, ZookeeperRefused):
                if isinstance(effect, SetSync | Unlock):  # The next view triggers the others again.
                    self._effects.appendleft(effect)
                raise
        elif self._lock_due:
            self._lock_due = False
            await self._read_locks()
        elif self._sync_due:
            self._sync_due = False
            await self._read_sync_end()
        else:  # No valid state was read, so there are no versions to compare and set.
            self._effects.clear()

    # -- reads ------------------------------------------------------------------------------

    async def _read_view(self) -> None:
        client, paths = self.scope.client, self.paths
        for _ in range(_READS_MAX):
            epoch, original, isr = await asyncio.gather(
                client.get(paths.epoch),
                self._try_get(paths.original, self._on_view_watch),
                client.get(paths.isr, self._on_view_watch),
            )
            state = seen(paths, epoch, original, isr)
            if state is not None and state.epoch >= 0:
                state = await self._with_history(state, epoch, original, isr)
            # A failed get sets no watch, so watch for a missing leader znode with `exists`.
            if state is None or (
                original is None and await client.exists(paths.original, self._on_view_watch)
            ):
                continue
            if state.original is not None and state.original.id == self._me and self._is_old(state):
                await self._delete(paths.original)
                continue
            await self._update(state)
            return
        self.missed()
        await asyncio.sleep(self.scope.limits.retry_min_ns / NS_PER_S)

    async def _with_history(
        self, state: Seen, epoch: Znode, original: Znode | None, isr: Znode
    ) -> Seen | None:
        """Add `syncStart` and `lost`. Requests are the main cost of a failover, so few are sent:
        only a leader or a candidate uses the first, and the second changes with the ISR."""
        if self._losses[0] != isr:
            self._losses = isr, await self._try_get(self.paths.lost)
        mark = None
        if self._me in state.isr if state.original is None else state.original.id == self._me:
            mark = await self.scope.client.get(self.paths.sync_start)
        return seen(self.paths, epoch, original, isr, mark, self._losses[1])

    async def _try_get(self, path: str, watch: Callable[[], None] | None = None) -> Znode | None:
        with contextlib.suppress(NoZnode):
            return await self.scope.client.get(path, watch)
        return None

    def _is_old(self, state: Seen) -> bool:
        """Whether a leader znode with our id belongs to an earlier session.

        We hold `brokers/<id>`, so that session's owner no longer leads, and its znode can go.
        """
        key = self.scope.client.session_key
        if key is None:
            raise ZookeeperUnavailable("the connection was lost")
        return state.owner != key[0]

    async def _update(self, state: Seen) -> None:
        self._state = state
        if state.switched > self.topic.revision:
            return  # Our replica list is stale, and `topic_changed` will follow.
        view = state.view(self.topic.replicas[self.index], self.topic.moves.get(self.index))
        if self._metadata is not None:
            await self._metadata.viewed(self.scope.client, self.topic, self.index, view)
        if self._must_report or view != self.view:
            self.view, self._must_report = view, False
            self._listener.viewed(self.topic.topic_id, self.index, view)

    def _on_view_watch(self) -> None:
        self._view_due = True
        self.kick()

    async def _read_locks(self) -> None:
        self._report_locks(await self.scope.client.children(self.paths.lock, self._on_lock_watch))

    def _report_locks(self, names: list[str]) -> None:
        new = set(names) - self._reported_locks
        self._reported_locks = set(names)
        for name in names:
            decode_broker_id(self.paths.lock, name)
        if new:
            self._listener.locked(self.topic.topic_id, self.index)

    def _on_lock_watch(self) -> None:
        self._lock_due = True
        self.kick()

    async def _read_sync_end(self) -> None:
        znode = await self.scope.client.get(self.paths.sync_end, self._on_sync_watch)
        mark = SyncMark.decode(self.paths.sync_end, znode.data)
        if mark != self._reported_sync_end and mark.epoch >= 0:
            self._reported_sync_end = mark
            report = self._listener.sync_end_seen
            report(self.topic.topic_id, self.index, mark.offset, mark.epoch, mark.round)

    def _on_sync_watch(self) -> None:
        self._sync_due = True
        self.kick()

    # -- effects ----------------------------------------------------------------------------

    async def _apply(self, effect: Coordinated, state: Seen) -> None:
        client, paths = self.scope.client, self.paths
        match effect:
            case Elect(epoch):
                self._must_report = True
                election = elect(paths, state, self._me, self._incarnation, epoch)
                done = await self._transact(None if election is None else election[1])
                key = client.session_key
                if done is not None and election is not None and key is not None:
                    await self._update(elected(state, election[0], key[0]))
                else:
                    self._view_due = True
            case ChangeIsr(isr):
                self._must_report = True
                done = await self._transact(change_isr(paths, state, self._me, effect))
                if done is not None:
                    version = done[-1]
                    assert isinstance(version, int)
                    new = msgspec.structs.replace(
                        state, isr=tuple(sorted(isr)), isr_version=version
                    )
                    await self._update(new)
                else:
                    self._view_due = True
            case SwitchIsr():
                self._must_report = self._view_due = True
                await self._transact(switch(paths, state, self._me, effect))
            case Resign(epoch):
                await self._transact(resign(paths, state, self._me, epoch))
                self._view_due = True
            case Depose(broker, incarnation):
                await self._transact(depose(paths, state, broker, incarnation))
                self._view_due = True
            case RecordLoss():
                self._must_report = self._view_due = True
                self._sync_start = (-1, -1)
                await self._transact(lose(paths, state, self._me, effect))
            case Replace():
                self._must_report = self._view_due = True
                await self._transact(replace(paths, state, effect))
            case SetSync():
                if not await self._set_sync(state, effect):
                    self._view_due = True
            case Lock():
                with contextlib.suppress(ZnodeExists):  # The round is already requested.
                    await client.create(paths.lock_of(self._me), ephemeral=True)
            case Unlock():
                await self._unlock()
            case _:
                assert_never(effect)

    async def _transact(self, operations: tuple[Operation, ...] | None) -> list[Any] | None:
        """Run a transaction and return its results; None if it is stale or loses a race."""
        if operations is not None:
            with contextlib.suppress(MultiRefused):
                return list(await self.scope.client.multi(*operations))
        self.refused += 1
        return None

    async def _unlock(self) -> None:
        client, paths = self.scope.client, self.paths
        names = await client.children(paths.lock)
        await asyncio.gather(*[self._delete(f"{paths.lock}/{name}") for name in names])
        self._report_locks(names)  # A lock that we had not seen yet requests another round.
        self._reported_locks.clear()

    async def _delete(self, path: str) -> None:
        with contextlib.suppress(NoZnode):
            await self.scope.client.delete(path)

    async def _set_sync(self, state: Seen, wish: SetSync) -> bool:
        """Write the sync marks without moving `syncStart` back; return whether that succeeded."""
        await self.learn_sync_start(wish.epoch)
        done = await self._transact(set_sync(self.paths, state, self._me, wish, self._floor(wish)))
        if done is not None:
            self.sync_written(wish)
        return done is not None

    async def learn_sync_start(self, epoch: int) -> None:
        """Read `syncStart` once per epoch. Raises NoZnode."""
        if self._sync_start[0] != epoch:
            znode = await self.scope.client.get(self.paths.sync_start)
            self._sync_start = epoch, SyncMark.decode(self.paths.sync_start, znode.data).offset

    def sync_operations(self, wish: SetSync) -> tuple[Operation, ...] | None:
        """Return the operations that write sync marks, or None if we no longer lead that epoch.

        Call `learn_sync_start` before this, and `sync_written` once the transaction has committed.
        """
        if self._deleted or self._state is None or self._sync_start[0] != wish.epoch:
            return None
        return set_sync(self.paths, self._state, self._me, wish, self._floor(wish))

    def sync_written(self, wish: SetSync) -> None:
        """Update the cached `syncStart` after a successful write."""
        if wish.start is not None:
            self._sync_start = wish.epoch, max(self._floor(wish), wish.start)

    def _floor(self, wish: SetSync) -> int:
        """Return the stored `syncStart`, or -1 if it was not read in the effect's epoch."""
        epoch, offset = self._sync_start
        return offset if epoch == wish.epoch else -1
