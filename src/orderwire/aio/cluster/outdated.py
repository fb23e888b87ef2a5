"""Track the brokers that run an older release, also while they are down."""

import contextlib
from collections.abc import Callable, Mapping

from orderwire.aio.zookeeper.errors import NoZnode
from orderwire.aio.zookeeper.folder import ZnodeFolder
from orderwire.aio.zookeeper.scope import SessionScope
from orderwire.broker.coordination.layout import FEATURE_LEVEL, OUTDATED, BrokerData
from orderwire.broker.replication.view import BrokerId


class OutdatedBrokers(ZnodeFolder):
    """Keeps a znode for each broker that last registered below this broker's feature level."""

    def __init__(
        self, scope: SessionScope, live: Callable[[], Mapping[BrokerId, BrokerData]]
    ) -> None:
        super().__init__(scope, OUTDATED)
        self._live = live

    def names(self) -> set[str]:
        """Return the ids of the outdated brokers."""
        live = {str(broker): data.level for broker, data in self._live().items()}
        return {name for name in (*self.znodes, *live) if live.get(name, -1) < FEATURE_LEVEL}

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
