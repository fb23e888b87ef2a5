"""Track the brokers that run an older release, also while they are down."""

import contextlib
from collections.abc import Callable, Mapping

from orderwire.aio.zookeeper.errors import NoZnode
from orderwire.aio.zookeeper.folder import ZnodeFolder
from orderwire.aio.zookeeper.scope import SessionScope
from orderwire.broker.coordination.layout import (
    FEATURE_LEVEL,
    LEVELS,
    OUTDATED,
    OUTDATED_BELOW,
    BrokerData,
)
from orderwire.broker.metadata.topics import Topic
from orderwire.broker.replication.view import BrokerId


class OutdatedBrokers(ZnodeFolder):
    """Keeps a znode for each broker that last registered with release 0.1.0."""

    def __init__(
        self, scope: SessionScope, live: Callable[[], Mapping[BrokerId, BrokerData]]
    ) -> None:
        super().__init__(scope, OUTDATED)
        self._live = live

    def names(self) -> set[str]:
        """Return the ids of the outdated brokers."""
        live = {str(broker): data.level for broker, data in self._live().items()}
        return {name for name in (*self.znodes, *live) if live.get(name, -1) < OUTDATED_BELOW}

    def pending(self) -> bool:
        """Whether the folder must be read or corrected."""
        return super().pending() or self.names() != self.znodes.keys()

    async def step(self) -> None:
        """Read the folder, then add and remove znodes to match the live brokers."""
        await self.read_names()
        for name in self.names() - self.znodes.keys():
            await self.put(name, b"")
        for name in self.znodes.keys() - self.names():
            with contextlib.suppress(NoZnode):
                await self.remove(name)


class BrokerLevels(ZnodeFolder):
    """Keeps the feature level with which each broker last registered."""

    def __init__(
        self, scope: SessionScope, live: Callable[[], Mapping[BrokerId, BrokerData]]
    ) -> None:
        super().__init__(scope, LEVELS)
        self._live = live
        self._holders: dict[bytes, set[int]] = {}
        """The brokers with replicas, by topic id."""
        self._all_holders: set[int] | None = None

    def topic_changed(self, topic: Topic, *, deleted: bool = False) -> None:
        """Record which brokers hold a topic's replicas."""
        self._holders[topic.topic_id] = {each for some in topic.replicas for each in some}
        if deleted:
            del self._holders[topic.topic_id]
        self._all_holders = None

    def are_current(self) -> bool:
        """Whether every broker that is live or holds a replica has this release's level."""
        if self._all_holders is None:
            self._all_holders = set().union(*self._holders.values())
        live = self._live()
        stopped = (self._stored(each) for each in self._all_holders - live.keys())
        return min((*(each.level for each in live.values()), *stopped), default=0) >= FEATURE_LEVEL

    def _stored(self, broker: int) -> int:
        znode = self.znodes.get(str(broker))
        return int(znode.data) if znode is not None and znode.data.isdigit() else 0

    def _unsaved(self) -> dict[BrokerId, int]:
        live = self._live().items()
        return {each: data.level for each, data in live if max(data.level, 0) != self._stored(each)}

    def pending(self) -> bool:
        """Whether the folder must be read or corrected."""
        return super().pending() or bool(self._unsaved())

    async def step(self) -> None:
        """Read the folder, then save the levels of the live brokers."""
        await self.read()
        for broker, level in self._unsaved().items():
            await self.put(str(broker), b"%d" % level)
