"""A bridge's filters, and those that earlier runs have left in its session.

MQTT cannot list a session's filters. A server may send a message once per matching filter, so an
old filter causes duplicates until it is removed.
"""

import logging
import time
import zlib
from collections.abc import Callable, Sequence
from functools import lru_cache

from orderwire.base.names import topic_name
from orderwire.recorder.adapter import Selection
from orderwire.recorder.mqtt.connection import MqttConnection, Protocol
from orderwire.recorder.mqtt.copies import INDEX_BITS, LabelledCopies, UnlabelledCopies
from orderwire.recorder.mqtt.names import (
    check_shared,
    filters_for,
    filters_matching,
    have_overlap,
    is_shared,
    is_topic,
    matches,
    merged_filters,
    unshared,
)
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.sessions import MqttSession
from orderwire.recorder.report import Report

_LOG = logging.getLogger(__name__)

_FILTER_SETS = 2 ** (28 - INDEX_BITS) - 1
_CACHED_TOPICS = 16_384
SEARCH_LEVELS_MAX, SEARCH_CHARACTERS_MAX = 8, 1_024
"""An unknown filter is removed by unsubscribing from all that match a topic up to this size."""
SEARCH_INTERVAL_S = 1.0


def _delivered(patterns: Sequence[str]) -> Selection:
    """A server that does not know a prefix for sharing takes it as a part of the name."""
    return Selection([*patterns, *map(unshared, patterns)])


@lru_cache(_CACHED_TOPICS)
def _matching(filters: tuple[str, ...], topic: str) -> int:
    return sum(matches(each, topic) for each in filters)


class MqttSubscription:
    """Subscribes to the `--in` patterns, removes old filters and recognises copies.

    Attributes:
        has_overlap (bool): Whether the session's filters can cause copies.
        doubted (MqttMessage | None): The last message that `is_copy` could not rule out.
    """

    def __init__(
        self,
        topics: Selection,
        report: Report,
        *,
        lasts: bool,
        restore: Callable[[MqttMessage], None] = lambda _: None,
    ) -> None:
        """`lasts`: the session outlives its connections. Raises LocalProtocolError.

        `restore` gets the messages that were wrongly taken for copies.
        """
        check_shared(topics.patterns)
        self._given, self._topics = topics, _delivered(topics.patterns)
        self._report, self._lasts = report, lasts
        whole = [each for each in topics.patterns if not is_shared(each)]
        self._whole = Selection(whole, topics.excluded)
        self._labelled, self.unlabelled = LabelledCopies(), UnlabelledCopies(restore)
        self._earlier: Sequence[str] | None = None
        """The patterns of the session's last run; `None` if they are unknown."""
        self._old: set[str] = set()
        """The filters that the session is known to have had."""
        self._active: tuple[str, ...] = ()
        """The filters for which messages now arrive; empty while they change."""
        self._use(filters_for(topics.patterns))
        self._established = False
        self._first_topic: str | None = None
        self._search_at = 0.0
        self._past_queue: set[int] = set()
        """The QoS levels at which the messages that predate the subscription have all arrived."""
        self._queue_was_empty = False
        self._unpaired: MqttMessage | None = None
        self._previous: MqttMessage | None = None
        self.doubted: MqttMessage | None = None
        self._is_changing = False
        """Whether old and new filters may both deliver a message, without identifiers."""

    def _use(self, filters: list[str]) -> None:
        """Equal filters get equal identifiers in each run, because queued messages have them."""
        self._filters = tuple(filters)
        self._filter_set = 1 + zlib.crc32("\0".join(filters).encode()) % _FILTER_SETS
        self.has_overlap = have_overlap(filters) or have_overlap(self._active)

    @property
    def retaining(self) -> list[str]:
        """The filters for which a server sends retained messages."""
        return [each for each in self._filters if not is_shared(each)]

    def resume(self, session: MqttSession) -> None:
        """Expect the messages of this session's filters, unless they have been replaced."""
        if not self._established:
            self._earlier = session.patterns
            derive = merged_filters if session.version < 2 else filters_for
            self._active = tuple(derive(session.patterns or ()))
            self._old = set(self._active)
            self._use([*self._filters])

    async def establish(
        self, connection: MqttConnection, expect_replay: Callable[[Sequence[str], int], object]
    ) -> None:
        """Subscribe before removing the old filters, so that there is no gap. Raises OSError.

        `expect_replay` gets the filters whose retained messages will arrive, and their QoS.
        """
        if not self._filters and not connection.session_present:
            return
        resumed, is_v5 = connection.session_present, connection.protocol is Protocol.V5
        if resumed and not connection.has_identifiers:
            await connection.catch_up()  # the queued messages have the old filters' copies
        changes = not resumed or self._active != self._filters
        if changes:
            self._active = ()
            self.unlabelled.forget_runs()
            self._is_changing = resumed and not connection.has_identifiers
        if not is_v5:
            expect_replay(self.retaining, 1)
        elif not resumed:  # at QoS 0, the retained messages bypass the session's limited queue
            expect_replay(self.retaining, 0)
            for each in self.retaining:
                await self._subscribe(connection, each, 0, replay=True)
        granted = [
            await self._subscribe(connection, each, 1, replay=False) for each in self._filters
        ]
        if self._lasts and 0 in granted:
            self._report.warn(
                "the MQTT server grants only QoS 0, so it queues nothing while the bridge is "
                "away and losses go unnoticed; allow QoS 1, in Mosquitto with max_qos"
            )
        if resumed and not self._established:
            await self._remove_old(connection)
        if self._is_changing:
            await connection.catch_up()
            self._is_changing = False
        self._active, self._established = self._filters, True

    async def request_replay(self, connection: MqttConnection) -> None:
        """Subscribe again, for the retained messages. Raises OSError."""
        for each in self.retaining:
            await self._subscribe(connection, each, 1, replay=True)

    async def _subscribe(
        self, connection: MqttConnection, topic_filter: str, qos: int, *, replay: bool
    ) -> int:
        index = self._filters.index(topic_filter) % (1 << INDEX_BITS)
        identifier = self._filter_set << INDEX_BITS | index
        try:
            return await connection.subscribe_one(
                topic_filter,
                identifier if self._lasts or self.has_overlap else 0,
                qos=qos,
                replay=replay,
            )
        except OSError as error:
            wide = filters_for(self._given.patterns, wide=True)
            if topic_filter in wide or self._established:
                raise
            # Hosted servers limit the levels of a filter and the subscriptions of a client.
            self._report.warn(
                "the MQTT server does not accept a filter per depth for ** within a pattern, so "
                f"the bridge subscribes to {', '.join(wide)} and skips the other topics"
            )
            self._old = {each for each in self._old if each not in self._filters}
            self._old.update(self._filters[:index])
            self._use(wide)
            raise ConnectionError(str(error)) from None

    async def _remove_old(self, connection: MqttConnection) -> None:
        old = sorted(self._old.difference(self._filters))
        if old:
            _LOG.info("unsubscribing from %s, which --in no longer has", ", ".join(old))
        self._queue_was_empty = self._first_topic is None and bool(old or self._earlier is None)
        if self._earlier is None and self._first_topic is not None:
            old += self._possible_filters(self._first_topic)
        await connection.unsubscribe(old)

    def selects(self, name: str, topic: str, connection: MqttConnection) -> bool:
        """Return whether to write an MQTT topic, which is `name` in Orderwire."""
        if self._given.excludes(name):
            return False
        if name in self._topics:
            return True
        if any(matches(each, topic) for each in self._filters):
            return False
        if name in _delivered(self._earlier or ()):  # queued before its filter was removed
            return True
        if not self._past_queue and any(matches(each, topic) for each in self._old):
            return False
        self._report.warn("skipping messages of a filter that an earlier run left in the session")
        self._remove_filters_of(topic, connection)
        return False

    def receives_all(self, topic: str) -> bool:
        """Return whether an MQTT topic is selected, and not shared with other clients."""
        return topic_name(topic) in self._whole

    def awaits(self, message: MqttMessage) -> bool:
        """Return whether this looks like a further copy of a publication, without counting it."""
        copies = self._labelled if message.subscriptions else self.unlabelled
        return self.has_overlap and copies.awaits(message)

    def is_copy(self, message: MqttMessage, connection: MqttConnection) -> bool:
        """Return whether another filter has delivered the same publication."""
        if self.has_overlap:
            if not message.subscriptions:
                active = () if connection.has_identifiers else self._active
                if self.unlabelled.is_copy(message, _matching(active, message.topic)):
                    return True
            elif self._may_have_copies(message) and self._labelled.is_copy(message):
                return True
        last = self._unpaired
        if last and last.subscriptions == message.subscriptions and message.qos in self._past_queue:
            self._unpaired = message  # the common case: two messages of one filter
            return False
        return self._lasts and self._is_from_old_filter(message, connection)

    def _may_have_copies(self, message: MqttMessage) -> bool:
        is_current = message.subscriptions[0] >> INDEX_BITS == self._filter_set
        return not is_current or _matching(self._filters, message.topic) > 1

    def _is_from_old_filter(self, message: MqttMessage, connection: MqttConnection) -> bool:
        """Return whether the previous message was the same publication, through another filter.

        Only the current filters have their identifiers. A message without one may also have been
        queued before the start, and is then a publication of its own, even if the next is equal.
        """
        if self._first_topic is None:
            self._first_topic = message.topic
            if self._earlier is None and connection.session_present:
                self._remove_filters_of(message.topic, connection)
        first, is_current = self._unpaired, self._is_current(message)
        if is_current:
            self._past_queue.add(message.qos)
        if (
            first is not None
            and is_current != self._is_current(first)
            and message.has_content_of(first)
        ):
            self._unpaired = self._previous = None
            self._remove_filters_of(message.topic, connection)
            return True
        previous = first or self._previous
        self._previous = message
        if previous is not None and (self._is_changing or is_current != self._is_current(previous)):
            self.doubted = message if message.has_content_of(previous) else None
        is_live = self._queue_was_empty or message.qos in self._past_queue
        self._unpaired, self._queue_was_empty = message if is_live else None, False
        return False

    def _is_current(self, message: MqttMessage) -> bool:
        for identifier in message.subscriptions:
            if identifier >> INDEX_BITS == self._filter_set:
                return True
        return False

    def _remove_filters_of(self, topic: str, connection: MqttConnection) -> None:
        if self._established and time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + SEARCH_INTERVAL_S
            connection.unsubscribe_nowait(self._possible_filters(topic))

    def _possible_filters(self, topic: str) -> list[str]:
        """Return the filters, other than the current ones, that can have delivered a topic."""
        too_long = topic.count("/") >= SEARCH_LEVELS_MAX or len(topic) > SEARCH_CHARACTERS_MAX
        if too_long or not is_topic(topic):
            return []
        return [each for each in filters_matching(topic) if each not in self._filters]
