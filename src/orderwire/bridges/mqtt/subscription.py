"""A bridge's filters, and those that earlier runs have left in its session.

MQTT cannot list a session's filters. A server may send a message once per matching filter, so an
old filter causes duplicates until it is removed.
"""

import logging
import secrets
import time
from collections.abc import Sequence

from orderwire.bridges.adapter import Selection
from orderwire.bridges.mqtt.connection import Connection
from orderwire.bridges.mqtt.names import (
    check_shared,
    filters_for,
    filters_matching,
    is_shared,
    is_topic,
    matches,
    unshared,
)
from orderwire.bridges.mqtt.packets import Message
from orderwire.bridges.names import topic_name
from orderwire.bridges.report import Report

_LOG = logging.getLogger(__name__)

_IDENTIFIER_MAX = 2**28 - 1
SEARCH_LEVELS_MAX, SEARCH_CHARACTERS_MAX = 8, 1_024
"""An unknown filter is removed by unsubscribing from all that match a topic up to this size."""
SEARCH_INTERVAL_S = 1.0


def _delivered(patterns: Sequence[str]) -> Selection:
    """A server that does not know a prefix for sharing takes it as a part of the name."""
    return Selection([*patterns, *map(unshared, patterns)])


class Subscription:
    """Subscribes to the `--in` patterns, removes old filters and recognises their copies.

    Attributes:
        earlier (Sequence[str] | None): The patterns of the session's last run; `None` if unknown.
    """

    def __init__(self, topics: Selection, report: Report, *, lasts: bool) -> None:
        """`lasts`: the session outlives its connections. Raises LocalProtocolError."""
        check_shared(topics.patterns)
        self._topics, self._report = _delivered(topics.patterns), report
        self._whole = Selection([each for each in topics.patterns if not is_shared(each)])
        self.earlier: Sequence[str] | None = None
        self._filters = filters_for(topics.patterns)
        self._identifier = 1 + secrets.randbelow(_IDENTIFIER_MAX) if lasts else 0
        self._established = False
        self._first_topic: str | None = None
        self._search_at = 0.0
        self._past_queue: set[int] = set()
        """The QoS levels at which the messages that predate the subscription have all arrived."""
        self._queue_was_empty = False
        self._unpaired: Message | None = None

    async def establish(self, connection: Connection) -> None:
        """Subscribe before removing the old filters, so that there is no gap. Raises OSError."""
        if self._filters:
            qos = await connection.subscribe(self._filters, self._identifier)
            if self._identifier and not qos:
                self._report.warn(
                    "the MQTT server grants only QoS 0, so it queues nothing while the bridge is "
                    "away and losses go unnoticed; allow QoS 1, in Mosquitto with max_qos"
                )
        if connection.session_present and not self._established:
            old = [each for each in filters_for(self.earlier or ()) if each not in self._filters]
            if old:
                _LOG.info("unsubscribing from %s, which --in no longer has", ", ".join(old))
            self._queue_was_empty = self._first_topic is None and bool(old or self.earlier is None)
            if self.earlier is None and self._first_topic is not None:
                old = self._possible_filters(self._first_topic)
            await connection.unsubscribe(old)
        self._established = True

    def selects(self, name: str, topic: str, connection: Connection) -> bool:
        """Return whether to write an MQTT topic, which is `name` in Orderwire."""
        if name in self._topics:
            return True
        if any(matches(each, topic) for each in self._filters):
            return False
        if name in _delivered(self.earlier or ()):  # queued before its filter was removed
            return True
        self._report.warn("skipping messages of a filter that an earlier run left in the session")
        self._remove_filters_of(topic, connection)
        return False

    def receives_all(self, topic: str) -> bool:
        """Return whether an MQTT topic is selected, and not shared with other clients."""
        return topic_name(topic) in self._whole

    def is_copy(self, message: Message, connection: Connection) -> bool:
        """Return whether the previous message was the same publication, through another filter.

        Only this run's filters have its identifier. A message without it may also have been queued
        before the start, and is then a publication of its own, even if the next one is equal.
        """
        if not self._identifier:
            return False
        if self._first_topic is None:
            self._first_topic = message.topic
            if self.earlier is None and connection.session_present:
                self._remove_filters_of(message.topic, connection)
        first, is_current = self._unpaired, self._identifier in message.subscriptions
        if is_current:
            self._past_queue.add(message.qos)
        if (
            first is not None
            and is_current != (self._identifier in first.subscriptions)
            and message.has_content_of(first)
        ):
            self._unpaired = None
            self._remove_filters_of(message.topic, connection)
            return True
        is_live = self._queue_was_empty or message.qos in self._past_queue
        self._unpaired, self._queue_was_empty = message if is_live else None, False
        return False

    def _remove_filters_of(self, topic: str, connection: Connection) -> None:
        if self._established and time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + SEARCH_INTERVAL_S
            connection.unsubscribe_nowait(self._possible_filters(topic))

    def _possible_filters(self, topic: str) -> list[str]:
        """Return the filters, other than the current ones, that can have delivered a topic."""
        too_long = topic.count("/") >= SEARCH_LEVELS_MAX or len(topic) > SEARCH_CHARACTERS_MAX
        if too_long or not is_topic(topic):
            return []
        return [each for each in filters_matching(topic) if each not in self._filters]
