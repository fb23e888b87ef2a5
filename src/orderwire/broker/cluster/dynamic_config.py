"""A cluster's broker settings and quotas, in the znode `config/dynamic`."""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from orderwire.base import OrderwireError
from orderwire.broker.coordination.layout import CONFIG
from orderwire.broker.metadata.dynamic_config import (
    Change,
    Document,
    Done,
    DynamicConfigDamaged,
    decode_document,
    encode_change,
)
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.kafka.error_codes import ErrorCode
from orderwire.net.zookeeper.errors import BadVersion, NoZnode, ZnodeExists
from orderwire.net.zookeeper.folder import ZnodeFolder

_LOG = logging.getLogger(__name__)
_NAME = "dynamic"
DYNAMIC_PATH = f"{CONFIG}/{_NAME}"
_CHANGES_MAX = 1_000


class SharedConfig:
    """Follows the znode and changes it by compare-and-set."""

    def __init__(self) -> None:
        self.on_change: Callable[[Document], None] = lambda _: None
        self._folder: ZnodeFolder | None = None
        self._writing = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def follow(self, folder: ZnodeFolder) -> None:
        """Attach before the first read, so that no topic opens with the wrong defaults."""
        self._folder = folder
        folder.listeners.append(self._changed)

    def current(self) -> Document:
        """Return the document. Raises DynamicConfigDamaged."""
        znode = None if self._folder is None else self._folder.znodes.get(_NAME)
        return decode_document(None if znode is None else znode.data, DYNAMIC_PATH)

    def _changed(self, names: set[str]) -> None:
        if _NAME in names:
            try:
                self.on_change(self.current())
            except DynamicConfigDamaged as error:
                _LOG.error("keeping the previous broker settings and quotas: %s", error)

    def change(self, change: Change, done: Done) -> None:
        """Change the document for every broker; `on_change` runs before `done`."""
        if len(self._tasks) >= _CHANGES_MAX:
            done(Refusal(ErrorCode.POLICY_VIOLATION, "too many config changes are in flight"))
            return

        async def run() -> None:
            try:
                async with self._writing:
                    refusal = await self._write(change)
            except DynamicConfigDamaged as error:
                refusal = Refusal(ErrorCode.INVALID_REQUEST, str(error))
            except (OSError, OrderwireError) as error:
                refusal = Refusal(ErrorCode.REQUEST_TIMED_OUT, str(error))
            done(refusal)

        task = asyncio.get_running_loop().create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _write(self, change: Change) -> Refusal | None:
        folder = self._folder
        assert folder is not None
        while True:
            await folder.read(_NAME)
            data = encode_change(change, self.current())
            if isinstance(data, Refusal):
                return data
            znode = folder.znodes.get(_NAME)
            with contextlib.suppress(BadVersion, NoZnode, ZnodeExists):
                await folder.put(_NAME, data, None if znode is None else znode.version)
                return None

    def close(self) -> None:
        """Cancel the changes in flight."""
        for task in list(self._tasks):
            task.cancel()
