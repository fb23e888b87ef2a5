"""Warns that the disk is filling up, and keeps its last part for the smaller topics.

Nothing is deleted. The writers of a topic that is refused get a retriable error, and a spool keeps
their samples until the operator has freed space.
"""

import shlex
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Protocol

from orderwire.base import NS_PER_S, Instant
from orderwire.base.sizes import size_text
from orderwire.broker.log import Refused
from orderwire.broker.log.space import DiskSpace, Headroom
from orderwire.broker.metadata.topics import KafkaTopic, TopicStore
from orderwire.broker.operator_warnings import OperatorWarnings
from orderwire.broker.partitions import Partition
from orderwire.kafka.error_codes import ErrorCode

_LOW_PARTS = 5
"""The disk is low when less than this part of it is left…"""
_LOW_BYTES = 1 << 30
"""…and also less than this, or than the logs take. A large disk may be filled with other files."""
_RATIONED_PARTS = 20
_SHARE = 8
"""In the disk's last twentieth, a topic is refused if it takes this many times what is left."""
_SIZES_NS = 10 * NS_PER_S
"""The interval between two surveys of all topics, while none can be refused."""
_REPEAT_NS = 600 * NS_PER_S
_RECOVERED_NS = 5 * NS_PER_S
"""A lower level is reported once it has lasted this long."""
_TOPICS_NAMED = 3


class DiskLevel(IntEnum):
    """How scarce disk space is."""

    OK = 0
    LOW = 1
    RATIONED = 2
    """The largest topics are refused."""
    FULL = 3


class _Broker(Protocol):
    space: DiskSpace | None
    topics: TopicStore
    warnings: OperatorWarnings

    def space_refusal(self, size: int) -> Refused | None: ...

    def partition(self, topic: str, index: int) -> Partition | None: ...

    def all_partitions(self) -> Iterator[Partition]: ...


class DiskUsage:
    """Tracks the disk space that one broker's topics use, and warns when it is scarce."""

    def __init__(self, broker: _Broker) -> None:
        self.level = DiskLevel.OK
        self.warning: str | None = None
        """The problem and its remedy, unless the level is OK."""
        self._broker = broker
        self._listener: Callable[[str], None] | None = None
        self._reported = DiskLevel.OK
        self._knows_topics = False
        self._repeat_at = self._survey_at = self._recovered_at = Instant(0)
        self._measured: Headroom | None = None
        self._sizes: dict[str, int] = {}
        """By topic, as far as they were needed since that measurement."""

    @property
    def refuses_records(self) -> bool:
        """Whether the disk is full for any topic."""
        space = self._broker.space
        return self.level >= DiskLevel.RATIONED or (space is not None and space.full is not None)

    def report_to(self, listener: Callable[[str], None]) -> None:
        """Also pass each warning, from the current one on, to a function."""
        self._listener = listener
        self._repeat_at = Instant(0)

    def refusal(self, size: int, topic: KafkaTopic) -> Refused | None:
        """Account for `size` bytes of new records of a topic, or return why they are refused."""
        space = self._broker.space
        if space is not None and space.full is None and _is_rationed(space.headroom_before(size)):
            refusal = self._exceeds_share(topic, space.headroom)
            if refusal is not None:
                return refusal
        return self._broker.space_refusal(size)

    def _exceeds_share(self, topic: KafkaTopic, headroom: Headroom) -> Refused | None:
        if topic.is_internal:
            return None
        if headroom is not self._measured:
            self._measured = headroom
            self._sizes = {}
        if (size := self._sizes.get(topic.name)) is None:
            held = (self._broker.partition(topic.name, at) for at in range(topic.partitions))
            size = self._sizes[topic.name] = sum(each.log.size_bytes for each in held if each)
        if not _is_refused(size, headroom):
            return None
        return Refused(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"the broker's disk is full for its largest topics ({size_text(headroom.free)} free, "
            f"and this one takes {size_text(size)}); {_remedy(topic.name)}",
        )

    def check(self, now: Instant) -> None:
        """Update `level` and `warning`, and report changes. Call it after `DiskSpace.refresh`."""
        space = self._broker.space
        assert space is not None
        headroom = space.headroom
        if space.full is None and headroom.left >= headroom.total // _LOW_PARTS:
            self.level = DiskLevel.OK
            self.warning = None
            self._survey_at = now
        elif now >= self._survey_at or self.level > DiskLevel.LOW or _is_rationed(headroom):
            self._survey_at = Instant(now + _SIZES_NS)
            self._survey(space)
        self._report(space, now)

    def _survey(self, space: DiskSpace) -> None:
        sizes: dict[str, int] = {}
        for each in self._broker.all_partitions():
            if not each.of.is_internal and (size := each.log.size_bytes):
                sizes[each.topic] = sizes.get(each.topic, 0) + size
        largest = sorted(sizes, key=lambda name: -sizes[name])[:_TOPICS_NAMED]
        headroom = space.headroom
        if largest and not self._knows_topics:  # the logs have opened since the first warning
            self._repeat_at = Instant(0)
        self._knows_topics = bool(largest)
        if space.full is not None:
            self.level = DiskLevel.FULL
            state = "is full, so new records are refused"
        elif largest and _is_rationed(headroom) and _is_refused(sizes[largest[0]], headroom):
            self.level = DiskLevel.RATIONED
            limit = size_text(_SHARE * max(headroom.left, 0))
            state = f"is almost full, so new records of topics above {limit} are refused"
        elif headroom.left < max(_LOW_BYTES, sum(sizes.values())):
            self.level = DiskLevel.LOW
            state = "will soon be full"
        else:
            self.level = DiskLevel.OK
            self.warning = None
            return
        free = f"{size_text(headroom.free)} of {size_text(headroom.total)} free"
        if headroom.lacks_inodes:
            free = "too few free inodes"
        self.warning = f"the disk {state} ({free} in {space.directory}). "
        if largest:
            listed = ", ".join(f"{name} ({size_text(sizes[name])})" for name in largest)
            self.warning += f"Largest topics: {listed}; {_remedy(largest[0])}"
        else:
            self.warning += "Add disk space, or remove other files"

    def _report(self, space: DiskSpace, now: Instant) -> None:
        if self.level >= self._reported:
            self._recovered_at = Instant(now + _RECOVERED_NS)
        if self.level == self._reported:
            is_due = self.level > DiskLevel.OK and now >= self._repeat_at
        else:
            is_due = self.level > self._reported or now >= self._recovered_at
        if not is_due:
            return
        self._reported = self.level
        self._repeat_at = Instant(now + _REPEAT_NS)
        message = self.warning or f"the disk of {space.directory} has enough free space again"
        self._broker.warnings.add(f"disk {self.level.name} {self._knows_topics}", message, now)
        if self._listener is not None:
            self._listener(message)


def _is_rationed(headroom: Headroom) -> bool:
    return headroom.left < headroom.total // _RATIONED_PARTS


def _is_refused(topic_bytes: int, headroom: Headroom) -> bool:
    return topic_bytes > _SHARE * headroom.left


def _remedy(topic: str) -> str:
    name = shlex.quote(topic)
    return (
        f"add disk space, or delete old records with `orderwire topic alter {name} --config "
        f"retention.bytes=N` or `orderwire topic delete-records {name} --before TIME`"
    )
