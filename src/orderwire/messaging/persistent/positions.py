"""Stores a reader's `Position` as the offsets of a consumer group, and keeps them from expiring.

Marks that do not fit in an offset's metadata go to pages in further groups. A commit writes the
pages, then the offsets that refer to them, and then empties the previous pages, which lets those
expire.

A commit that a reader has neither loaded nor written shows that another one shares its position.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from orderwire.base import PersistenceError
from orderwire.messaging.persistent.fetching import Key, by_key
from orderwire.records.marks import BYTES_MAX, PAGE_GROUP, Pages, shortened
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, is_denied, kafka

if TYPE_CHECKING:
    from orderwire.kafka.clients.groups import GroupClient

_LOG = logging.getLogger(__name__)

RENEW_S = 30.0
"""An idle position is committed again at this interval: half of Kafka's shortest retention."""
CHECK_S = 1.0
"""Interval at which a reader that commits looks for the commits of another reader."""
CHECKED_COMMITS = 8
"""A reader does so before each of its first commits, because it may not run for that long."""
_RETRIED = ("COORD", "TIMED", "TRANSPORT", "UNKNOWN_TOPIC", "_AUTHENTICATION")
"""Parts of the names of temporary commit errors. A login can fail while a broker restarts."""


class PartitionCommit(NamedTuple):
    """The position in one partition."""

    offset: int
    metadata: str
    leader_epoch: int = -1


_Groups = dict[str, dict[Key, PartitionCommit]]
"""Commits by group id and partition."""
_USERS: "WeakValueDictionary[tuple[str | None, str, Key], PositionStore]" = WeakValueDictionary()
"""This process's newest reader, by brokers, position and partition."""


class PositionStore:
    """The commits of one reader."""

    def __init__(
        self, brokers: Brokers, name: str, consumer: Any, call: Callable[..., Awaitable[Any]]
    ) -> None:
        """Create the store of the position `name`.

        `consumer` has the position's name as its group id, and `call` runs its requests.
        """
        self._brokers = brokers
        self._name = name
        self._consumer = consumer
        self._call = call
        self._groups: GroupClient | None = None
        """The client for pages, which few positions have."""
        self._stored: _Groups = {name: {}}
        """What this reader last read or wrote."""
        self._writing = asyncio.Lock()
        self._is_idle = True
        """Whether nothing has been committed in this interval of `RENEW_S`."""
        self._may_use_pages = True
        """False once the brokers have denied writing pages."""
        self.id = 1 + secrets.randbits(31)
        """Identifies this reader in its commits, so that they differ from another reader's."""
        self.is_in_use = True
        """False once the reader is closed, and another may use the position without a warning."""
        self._commits = 0
        self._check_at = 0.0
        """The monotonic time, in seconds, from which a commit first looks for another reader's."""
        self._is_in_doubt = False
        """Whether a commit that failed may have taken effect."""
        self._has_warned = False

    def reconnect(self, consumer: Any) -> None:
        """Continue with another consumer and new connections."""
        self._consumer = consumer
        self.close()

    def close(self) -> None:
        """Release the connections for pages, after any request in progress."""
        if self._groups is not None:
            self._call(self._groups.close)
        self._groups = None

    async def load(self, keys: Sequence[Key]) -> dict[Key, PartitionCommit]:
        """Return the commits that exist, with their whole metadata. Raises KafkaException."""
        for key in keys:
            other = _USERS.get(use := (self._brokers.servers, self._name, key), self)
            if other is not self and other.is_in_use and self.is_in_use:
                self._warn_of_sharing(key, "another reader in this process uses it")
            _USERS[use] = self
        async with self._writing:
            own = await self._committed(keys)
            while True:
                pages = await self._read(self._pages_of(own))
                whole = {key: self._joined(key, commit, pages) for key, commit in own.items()}
                if None not in whole.values():
                    break
                before = own
                own = await self._committed(keys)  # a predecessor may be committing
                if own == before:
                    raise PersistenceError(
                        f"position {self._name!r} is incomplete: its groups "
                        f"'{self._name}{PAGE_GROUP}*' were deleted or have expired; set the "
                        f"offsets of consumer group {self._name!r}, or start again with "
                        "`orderwire position delete`"
                    )
            for group, commits in (pages | {self._name: own}).items():
                self._stored.setdefault(group, {}).update(commits)
            return {key: commit for key, commit in whole.items() if commit is not None}

    async def store(self, commits: Mapping[Key, PartitionCommit]) -> bool:
        """Commit the position; return `False` if that must be retried. Raises PersistenceError."""
        async with self._writing:
            try:
                if self._commits < CHECKED_COMMITS or time.monotonic() >= self._check_at:
                    self._check_sharing(await self._committed(commits))
                self._is_in_doubt = True
                await self._store(commits)
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if any(word in error.name() for word in _RETRIED):
                    return False
                raise PersistenceError(
                    f"cannot commit position {self._name!r}: {error.str()}"
                ) from None
            self._is_idle = self._is_in_doubt = False
            self._commits += 1
            return True

    def _check_sharing(self, current: Mapping[Key, PartitionCommit]) -> None:
        self._check_at = time.monotonic() + CHECK_S
        own = self._stored[self._name]
        for key, commit in current.items():
            is_own = key in own and own[key][:2] == commit[:2]
            if not (is_own or self._is_in_doubt):
                self._warn_of_sharing(key, "another reader or an operator has committed it")

    def _warn_of_sharing(self, key: Key, evidence: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "position %r of %r is shared: %s. Readers do not divide the samples of a position: "
                "each gets all, and overwrites the other's commits. Give each its own Position",
                self._name,
                key[0],
                evidence,
            )

    async def renew(self) -> None:
        """Repeat the last commit while there is no new one, until cancelled.

        Apache Kafka deletes offsets that are not renewed.
        """
        while True:
            await asyncio.sleep(RENEW_S)
            async with self._writing:
                if self._is_idle and self._stored[self._name]:
                    try:
                        await self._renew()
                    except kafka().KafkaException as error:
                        _LOG.debug("cannot renew position %r: %s", self._name, error)
                self._is_idle = True

    async def _renew(self) -> None:
        own = self._stored[self._name]
        current = await self._committed(own)
        self._check_sharing(current)
        unchanged = {key: it for key, it in own.items() if current.get(key, it)[:2] == it[:2]}
        await self._write(
            {
                group: {key: self._stored[group][key] for key in keys}
                for group, keys in self._pages_of(unchanged).items()
            }
        )
        if unchanged:
            await self._commit(unchanged)

    async def _store(self, commits: Mapping[Key, PartitionCommit]) -> None:
        before = self._stored[self._name]
        own = {key: it._replace(metadata=shortened(it.metadata)) for key, it in commits.items()}
        long = {key: it for key, it in commits.items() if len(it.metadata) > BYTES_MAX}
        pages: _Groups = {}
        if long and self._may_use_pages:
            before = await self._committed(list(commits))  # one that timed out may have succeeded
            references, pages = self._split(long, before)
            if await self._write_pages(pages):
                own |= references
        await self._commit(own)
        self._stored = pages | {self._name: own}
        emptied = {
            group: {key: PartitionCommit(own[key].offset, "") for key in keys}
            for group, keys in self._pages_of({k: before[k] for k in own if k in before}).items()
        }
        with contextlib.suppress(kafka().KafkaException):  # they only take space
            await self._write(emptied)

    def _split(
        self, long: Mapping[Key, PartitionCommit], before: Mapping[Key, PartitionCommit]
    ) -> tuple[dict[Key, PartitionCommit], _Groups]:
        references: dict[Key, PartitionCommit] = {}
        pages: _Groups = {}
        for key, commit in long.items():
            in_use = Pages.decode(before[key].metadata) if key in before else None
            reference, parts = Pages.split(commit.metadata, in_use)
            references[key] = commit._replace(metadata=reference.encode())
            for group, part in zip(reference.groups(self._name), parts, strict=True):
                pages.setdefault(group, {})[key] = PartitionCommit(commit.offset, part)
        return references, pages

    async def _write_pages(self, pages: _Groups) -> bool:
        """Write a position's pages to consumer groups; return whether the brokers allow it."""
        try:
            await self._write(pages)
        except kafka().KafkaException as failure:
            if not is_denied(failure.args[0]):
                raise
            self._may_use_pages = False
            _LOG.warning(
                "position %r has too many active writers for one consumer group, so a restarted "
                "reader may repeat samples; allow Read on the groups with the prefix %r, and "
                "restart the reader",
                self._name,
                self._name + PAGE_GROUP,
            )
        return self._may_use_pages

    def _pages_of(self, commits: Mapping[Key, PartitionCommit]) -> dict[str, list[Key]]:
        """Return the partitions for which each group has a page of these commits."""
        groups: dict[str, list[Key]] = {}
        for key, commit in commits.items():
            if (reference := Pages.decode(commit.metadata)) is not None:
                for group in reference.groups(self._name):
                    groups.setdefault(group, []).append(key)
        return groups

    def _joined(self, key: Key, commit: PartitionCommit, pages: _Groups) -> PartitionCommit | None:
        if (reference := Pages.decode(commit.metadata)) is None:
            return commit
        found = (pages[group].get(key) for group in reference.groups(self._name))
        text = reference.join([page.metadata for page in found if page is not None])
        return None if text is None else commit._replace(metadata=text)

    async def _committed(self, keys: Iterable[Key]) -> dict[Key, PartitionCommit]:
        request = [kafka().TopicPartition(*key) for key in keys]
        return _commits(await self._call(self._consumer.committed, request, REQUEST_S))

    async def _commit(self, commits: Mapping[Key, PartitionCommit]) -> None:
        request = _partitions(commits)
        by_key(await self._call(self._consumer.commit, offsets=request, asynchronous=False))

    async def _read(self, groups: Mapping[str, Sequence[Key]]) -> _Groups:
        def by_consumer(consumer: Any, group: str) -> dict[Key, PartitionCommit]:
            request = [kafka().TopicPartition(*key) for key in groups[group]]
            return _commits(consumer.committed(request, 5 * REQUEST_S))

        found = await self._request(groups, lambda client: client.commits(groups), by_consumer)
        return {
            group: {
                key: PartitionCommit(commit.offset, commit.metadata or "")
                for key, commit in found[group].items()
                if key in keys
            }
            for group, keys in groups.items()
        }

    async def _write(self, groups: _Groups) -> None:
        def by_consumer(consumer: Any, group: str) -> None:
            by_key(consumer.commit(offsets=_partitions(groups[group]), asynchronous=False))

        pages = {group: {key: it[:2] for key, it in own.items()} for group, own in groups.items()}
        await self._request(groups, lambda client: client.commit(pages), by_consumer)

    async def _request(
        self,
        names: Collection[str],
        directly: Callable[["GroupClient"], Any],
        by_consumer: Callable[[Any, str], Any],
    ) -> Any:
        """Return a result for each group of pages. Raises KafkaException.

        If only librdkafka can log in, a temporary consumer of each group sends the request.
        """
        if not names:
            return {}
        from orderwire.kafka.clients.connection import KafkaRequestError, UnsupportedMechanismError
        from orderwire.kafka.clients.groups import GroupClient

        def with_consumer(group: str) -> Any:
            settings = {"group.id": group, "enable.auto.commit": False, "session.timeout.ms": 6_000}
            with closing(self._brokers.client(kafka().Consumer, settings)) as consumer:
                return by_consumer(consumer, group)

        self._groups = self._groups or self._brokers.client(GroupClient, {})
        try:
            return (await self._call(directly, self._groups)).complete()
        except UnsupportedMechanismError:
            return {group: await self._call(with_consumer, group) for group in names}
        except KafkaRequestError as error:
            code = error.code or kafka().KafkaError._TRANSPORT
            raise kafka().KafkaException(kafka().KafkaError(code, str(error))) from None


def _partitions(commits: Mapping[Key, PartitionCommit]) -> list[Any]:
    return [kafka().TopicPartition(*key, *commit) for key, commit in commits.items()]


def _commits(partitions: list[Any]) -> dict[Key, PartitionCommit]:
    """Return the commits in a response. Raises KafkaException if a partition has an error."""
    return {
        key: PartitionCommit(
            it.offset, it.metadata or "", -1 if it.leader_epoch is None else it.leader_epoch
        )
        for key, it in by_key(partitions).items()
        if it.offset >= 0
    }
