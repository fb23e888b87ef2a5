"""Live delivery for a writer of a pattern, whose samples name their topics in their keys.

The log has one stream for all these topics. A topic is declared only while a reader that does not
replay the log wants it, so that unread topics cost no memory.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence

from orderwire.base import LocalProtocolError
from orderwire.base.names import overlap
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import PERSISTENT, TOPICS_MAX, Subscribe
from orderwire.messaging.persistent.meta import encode_past
from orderwire.messaging.routing.mismatches import is_compatible
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.routing.topic_index import PatternIndex
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Topic
from orderwire.records.names import split_key
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope
from orderwire.spool.stream import Stream

DECLARED_MAX = TOPICS_MAX // 4
"""Topics that one writer keeps declared. Beyond it, the least recently written is withdrawn."""
_CACHED_KEYS = 512


def _all_name(name: str, envelopes: Sequence[Envelope]) -> bool:
    return all(split_key(each.key)[0] == name for each in envelopes)


class ByName:
    """Sends each sample to the live readers of the topic in its key."""

    def __init__(
        self, domain: TopicDomain, topic: Topic, stream: Stream, permit: Callable[[str], None]
    ) -> None:
        """Prepare live delivery. `permit` raises if this participant may not write a topic."""
        self._domain = domain
        self._matching = domain.matching
        self._topic = topic
        self._stream = stream
        self._pattern = Pattern(topic.name)
        coalescer = domain.coalescer
        self._send = domain.write_envelopes if coalescer is None else coalescer.write_many
        self._permit = permit
        self._names: dict[bytes | None, str] = {}
        """The topics of keys that have been checked."""
        self._outlets: OrderedDict[str, Outlet] = OrderedDict()
        """The declared topics, least recently written first."""
        self._wanted: PatternIndex[None] | None = None
        """The patterns of the readers that do not replay the log, if there are any."""
        self._changes = -1
        """The matching's `changes` when `_wanted` was built."""
        self.latest: Outlet | None = None
        """The outlet of the last attempt to send."""
        self.audience = 0
        """Bit mask of the members that have been sent samples for readers without a log."""

    def _readers(self) -> list[Subscribe]:
        return [
            each for each in self._matching.advertised() if overlap(each.pattern, self._topic.name)
        ]

    @property
    def matched(self) -> int:
        """The number of known readers that match some topic of the pattern."""
        return sum(is_compatible(each, self._domain.key, PERSISTENT) for each in self._readers())

    def wanted_name(self, envelopes: Sequence[Envelope]) -> str:
        """Return the samples' topic if it has live readers, else "". Raises LocalProtocolError."""
        key = envelopes[0].key
        name = self._names.get(key) or self._check_key(key)
        if len(envelopes) > 1 and not _all_name(name, envelopes):
            raise LocalProtocolError(
                f"a batch for {self._pattern.text!r} names several topics; write one per topic"
            )
        if self._changes != self._matching.changes:
            self._index_readers()
        if (outlet := self._outlets.get(name)) is None:
            return name if self._wanted and list(self._wanted.matching(name)) else ""
        self._outlets.move_to_end(name)
        if outlet.destinations or self._wanted:
            return name
        self._domain.count_unread(outlet, len(envelopes))  # an unreachable reader misses them
        return ""

    def _check_key(self, key: bytes | None) -> str:
        """Return the topic in a key, and remember it."""
        name, _ = split_key(key)
        if not (name and self._pattern.matches(name)):
            raise LocalProtocolError(
                f"key={key!r} is not a topic that matches {self._pattern.text!r}; a writer of a "
                "pattern needs the sample's topic as key="
            )
        self._permit(name)
        if len(self._names) >= _CACHED_KEYS:
            self._names.clear()
        self._names[key] = name
        return name

    def _index_readers(self) -> None:
        self._changes = self._matching.changes
        self._wanted = None
        patterns = {each.pattern for each in self._readers() if each.durability != PERSISTENT}
        seeking = self._matching.seeking
        if seeking is not None and seeking.has_unknown_live_readers(self._topic.name):
            patterns.add(self._topic.name)  # each topic's first write looks for them
        if patterns:
            self._wanted = PatternIndex()
            for pattern in patterns:
                self._wanted.add(pattern, None)

    def send(
        self, name: str, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        """As `TopicDomain.write_envelopes`, for samples that the stream takes next."""
        if name not in self._outlets:
            self._declare(name)
        self.latest = outlet = self._outlets[name]
        live = [
            Envelope(each.data, split_key(each.key)[1], each.headers, self._meta(count))
            for count, each in enumerate(envelopes, 1)
        ]
        sent = self._send(outlet, live, lifetime_ns)
        self.audience |= outlet.audience.ever_live & ~outlet.audience.replaying
        return sent

    def _meta(self, count: int) -> bytes | None:
        """Make a reader's later samples follow this one in the log."""
        domain = self._domain
        stream = self._stream
        if not (domain.causal and stream.durability.record_causes):
            return None
        own = Cause(stream.id, stream.written + count, stream.topic, domain.clock.now())
        return encode_past((*domain.past.causes(stream.id), own))

    def _declare(self, name: str) -> None:
        matching = self._matching
        topic = self._topic
        while self._outlets and (len(self._outlets) >= DECLARED_MAX or matching.is_full):
            matching.withdraw(self._outlets.popitem(last=False)[1])
        outlet = matching.declare(
            name, self._domain.key, PERSISTENT, history=0, schema=topic.schema
        )
        outlet.slow_member = topic.slow_member
        self._outlets[name] = outlet
        matching.prepare(outlet)

    def close(self) -> None:
        """Withdraw all topics."""
        while self._outlets:
            self._matching.withdraw(self._outlets.popitem()[1])
