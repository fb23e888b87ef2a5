"""Watch a cluster's topics, and create, change and delete them by compare-and-set."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any

from orderwire.base import NS_PER_S, LocalProtocolError, OrderwireError
from orderwire.base.znodes import Malformed, Operation, ZkFailure
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.cluster.zookeeper_deletion import (
    is_deleted,
    operation_bytes,
    record_deletion,
    remove_znodes,
)
from orderwire.broker.coordination.layout import TOPICS, decode_topic, topic_path
from orderwire.broker.coordination.partition import change_topic, create_topic
from orderwire.broker.coordination.reassignment import merge_changes
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.net.zookeeper.errors import (
    MultiRefused,
    NoZnode,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import ZnodeFolder
from orderwire.net.zookeeper.scope import SessionScope

TRANSACTION_BYTES_MAX = 900_000
"""ZooKeeper's own limit is 1 MiB unless it is set higher."""
_CONFLICTS_MAX = 16
"""Attempts of a compare-and-set on a topic's znode."""
_LOG = logging.getLogger(__name__)


class TopicRefused(OrderwireError):
    """ZooKeeper's state does not allow a topic operation; `failure` is the reason."""

    def __init__(self, failure: ZkFailure, message: str) -> None:
        super().__init__(message)
        self.failure = failure


class _TopicFolder(ZnodeFolder):
    """A folder whose changes are handled by a coroutine, and retried if that fails."""

    def __init__(self, scope: SessionScope, handle: Callable[[str], Awaitable[None]]) -> None:
        self._unhandled: set[str] = set()
        self._handle = handle
        self._handling = asyncio.Lock()
        super().__init__(scope, TOPICS, self._unhandled.update)

    def pending(self) -> bool:
        return super().pending() or bool(self._unhandled)

    async def read(self, name: str | None = None) -> None:
        async with self._handling:
            await super().read(name)
            if name is not None:
                self._unhandled.add(name)
            try:
                for each in sorted(self._unhandled):
                    await self._handle(each)
                    self._unhandled.remove(each)
            finally:
                self.kick()


class FollowedTopics:
    """Calls `told(topic)` for a new or changed topic, and `gone(topic)` for a deleted one.

    A topic that was recreated under the same name is reported as deleted, then as new.
    """

    def __init__(
        self,
        scope: SessionScope,
        told: Callable[[KafkaTopic], None],
        gone: Callable[[KafkaTopic], None],
        *,
        change_ns: int,
        metadata: LocalMetadata | None = None,
    ) -> None:
        """`change_ns` limits retries. Each is idempotent: a failed attempt may have committed."""
        self.folder: ZnodeFolder = _TopicFolder(scope, self._changed)
        self._metadata = metadata
        self._deleting: dict[str, KafkaTopic] = {}
        """Deleted topics whose znodes still exist."""
        self._scope = scope
        self._on_changed = told
        self._on_deleted = gone
        self._change_ns = change_ns
        self._topics: dict[str, KafkaTopic] = {}
        """As last reported. For one topic id, the revision and partition count never decrease."""

    def __iter__(self) -> Iterator[KafkaTopic]:
        return iter([self._topics[name] for name in sorted(self._topics)])

    def get(self, name: str) -> KafkaTopic | None:
        """Return the last reported state of a topic."""
        return self._topics.get(name)

    async def _changed(self, name: str) -> None:
        znode, known = self.folder.znodes.get(name), self._topics.get(name)
        topic = None
        self._deleting.pop(name, None)
        if znode is not None:
            try:
                topic = decode_topic(name, znode.data)
                self._check_monotonic(topic)
            except Malformed as error:  # Keep the last valid state.
                self._scope.found_malformed(error)
                return
            # A deletion touches the znode, so a topic at version 0 needs no lookup.
            if znode.version and await self._is_deleted(topic):
                self._deleting[name] = topic
                self._scope.spawn(self._finish_deletion(topic))
                topic = None
        if known is not None and (topic is None or topic.topic_id != known.topic_id):
            if not await self._is_deleted(known):
                _LOG.error(
                    "topic %s vanished from ZooKeeper without a deletion record, so its files are"
                    " kept; delete the topic again, or restore it with `orderwire cluster recover`",
                    name,
                )
                if topic is None:
                    return
            del self._topics[name]
            self._on_deleted(known)
        if topic is not None and topic != known:
            self._topics[name] = topic
            if self._metadata is not None:
                self._metadata.topic_changed(topic)
            self._on_changed(topic)

    async def _is_deleted(self, topic: KafkaTopic) -> bool:
        deleted = await is_deleted(self._scope.client, topic)
        if deleted and self._metadata is not None:
            self._metadata.topic_deleted(topic.topic_id.hex())
        return deleted

    async def _finish_deletion(self, topic: KafkaTopic) -> None:
        """Take over if the deleting broker fails.  Creating the topic again does so too."""
        await asyncio.sleep(self._change_ns / NS_PER_S)
        with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):
            await remove_znodes(self._scope.client, topic)

    @property
    def is_complete(self) -> bool:
        """Whether every topic znode has been decoded; a malformed new topic makes this false."""
        return set(self.folder.znodes) <= {*self._topics, *self._deleting}

    def _check_monotonic(self, topic: KafkaTopic) -> None:
        known = self._topics.get(topic.name)
        if known is None or known.topic_id != topic.topic_id:
            return
        if topic.partitions < known.partitions:
            raise Malformed(
                f"{topic_path(topic.name)}: {topic.partitions} partitions after "
                f"{known.partitions}; the partition count cannot decrease"
            )
        if topic.revision < known.revision:
            raise Malformed(
                f"{topic_path(topic.name)}: revision {topic.revision} after {known.revision}"
            )

    async def learn(self, names: Sequence[str] = ()) -> None:
        """Report every topic created before this call, and read the named ones again.

        Raises ZookeeperUnavailable, ZookeeperRefused.
        """
        await self._scope.client.sync(TOPICS)
        await self.folder.read_names(*names)

    async def create(self, topic: KafkaTopic) -> None:
        """Create a topic and its partitions atomically, and read it back before returning.

        Raises TopicRefused, LocalProtocolError (invalid or too large), ZookeeperUnavailable (the
        outcome is unknown) and ZookeeperRefused.
        """
        if len(topic.replicas) != topic.partitions or not all(topic.replicas):
            raise LocalProtocolError(f"topic {topic.name!r}: every partition needs replicas")
        operations = create_topic(topic)
        _check_size(topic.name, operations)

        async def attempt() -> None:
            if topic.name in self._deleting:
                await remove_znodes(self._scope.client, self._deleting[topic.name])
            try:
                await self._scope.client.multi(*operations)
            except MultiRefused as refused:
                if not await self._exists_unchanged(topic):
                    message = f"topic {topic.name!r}: {refused}"
                    raise TopicRefused(refused.failure, message) from None

        await self._scope.retry(attempt, self._change_ns)
        await self._read_back(topic)

    def change(self, topic: KafkaTopic) -> Coroutine[Any, Any, None]:
        """Update a topic. `topic` must derive from the state last reported before this call.

        Raises as `create`; TopicRefused with BAD_VERSION after a conflicting concurrent change.
        """
        return self._change(self._topics.get(topic.name), topic)

    async def _change(self, base: KafkaTopic | None, topic: KafkaTopic) -> None:
        missing = TopicRefused(
            ZkFailure.NO_ZNODE, f"topic {topic.name!r} does not exist with this id"
        )
        if base is None or base.topic_id != topic.topic_id:
            raise missing
        kept = all(
            set(before) <= {*now, *topic.removed.get(index, ())}
            for index, (before, now) in enumerate(zip(base.replicas, topic.replicas, strict=False))
        )
        if not (kept and len(topic.replicas) == topic.partitions >= base.partitions):
            raise LocalProtocolError(
                f"topic {topic.name!r}: partitions and replicas can only be added or reassigned"
            )
        client, written = self._scope.client, topic

        async def attempt() -> None:
            nonlocal written
            for _ in range(_CONFLICTS_MAX):
                try:
                    znode = await client.get(topic_path(topic.name))
                except NoZnode:
                    raise missing from None
                found = decode_topic(topic.name, znode.data)
                if found.topic_id != topic.topic_id:
                    raise missing
                if found == written:  # The response to an earlier attempt was lost.
                    return
                merged = topic if found == base else merge_changes(base, topic, found)
                if merged is None:
                    break
                written = merged
                operations = change_topic(merged, found.partitions, znode.version)
                _check_size(topic.name, operations)
                with contextlib.suppress(MultiRefused):
                    await client.multi(*operations)
                    return
            message = f"topic {topic.name!r} was modified concurrently; try again"
            raise TopicRefused(ZkFailure.BAD_VERSION, message)

        await self._scope.retry(attempt, self._change_ns)
        await self._read_back(topic)

    async def delete(self, topic: KafkaTopic) -> None:
        """Delete the topic of this id with all its znodes.  Raises as `create`."""
        await self._scope.retry(lambda: record_deletion(self._scope.client, topic), self._change_ns)
        await self._scope.retry(lambda: remove_znodes(self._scope.client, topic), self._change_ns)
        await self._read_back(topic)

    async def _read_back(self, topic: KafkaTopic) -> None:
        """Report our own change before responding, so that the client can read its write."""
        with contextlib.suppress(ZookeeperUnavailable):  # Committed; the watch will report it.
            await self.folder.read(topic.name)
            if self._metadata is not None:
                await self._metadata.save(self._scope.client)

    async def _exists_unchanged(self, topic: KafkaTopic) -> bool:
        """Whether exactly this topic exists, as after an attempt whose response was lost."""
        path = topic_path(topic.name)
        try:
            return decode_topic(topic.name, (await self._scope.client.get(path)).data) == topic
        except (NoZnode, Malformed):
            return False


def _check_size(name: str, operations: tuple[Operation, ...]) -> None:
    size = sum(map(operation_bytes, operations))
    if size > TRANSACTION_BYTES_MAX:
        raise LocalProtocolError(
            f"topic {name!r} needs a ZooKeeper transaction of {size} bytes; expected at most "
            f"{TRANSACTION_BYTES_MAX}: create it with fewer partitions, and add the others in "
            "steps"
        )
