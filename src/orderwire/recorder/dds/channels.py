"""The channels to which the samples of DDS writers go, and when they are closed."""

from collections import Counter

from orderwire.recorder.dds.endpoints import DdsEndpoint
from orderwire.recorder.inbound import Inbound, InboundChannel
from orderwire.records.durability import TransientLocal, Volatile
from orderwire.records.schemas import Schema

DEPTH_MAX = 1 << 18
"""Samples per key for late readers. The size limit of a history, which warns, applies first."""
IDLE_MAX = 1_024
"""Channels that stay open without a writer, so that a restarted node continues their streams."""


def history_depth(writer: DdsEndpoint) -> int:
    """Return how many samples per key a latched writer has for late readers."""
    return DEPTH_MAX if writer.depth < 1 else min(writer.depth, DEPTH_MAX)


class Channels:
    """Assigns a channel to each DDS writer.

    The writers of one topic and definition share a channel, unless each has its own history.
    """

    def __init__(self, inbound: Inbound) -> None:
        self._inbound = inbound
        self._by_topic: dict[str, dict[Schema, InboundChannel]] = {}
        self._keys: dict[InboundChannel, tuple[str, Schema]] = {}
        """Where each channel is in `_by_topic`."""
        self._writers: Counter[InboundChannel] = Counter()
        self._idle: dict[InboundChannel, None] = {}
        """The channels without a writer. The one that has been idle longest is first."""
        self._replaced: set[InboundChannel] = set()
        """These are closed when their last writer goes."""

    def acquire(self, name: str, writer: DdsEndpoint, schema: Schema) -> InboundChannel:
        """Return the channel for a writer of the topic with this name in Orderwire."""
        if writer.profile.durable and not self._inbound.persistent:
            return self._inbound.channel(name, TransientLocal(history_depth(writer)), schema)
        channels = self._by_topic.setdefault(name, {})
        if (channel := channels.get(schema)) is None:
            channel = channels[schema] = self._inbound.channel(name, Volatile(), schema)
            self._keys[channel] = name, schema
        self._writers[channel] += 1
        self._idle.pop(channel, None)
        return channel

    def release(self, channel: InboundChannel, *, is_replaced: bool = False) -> None:
        """Record that a writer no longer uses its channel.

        `is_replaced`: another channel has its last values, so late readers must not get these.
        """
        if channel not in self._keys:
            self._inbound.close(channel)
            return
        self._writers[channel] -= 1
        if is_replaced:
            self._replaced.add(channel)
        if not self._writers[channel]:
            self._idle[channel] = None
            if channel in self._replaced:
                self._replaced.remove(channel)
                self._close(channel)
                self._inbound.close_latched(channel)
        if len(self._idle) > IDLE_MAX:
            self._close(next(iter(self._idle)))

    def has_rows(self, name: str) -> bool:
        """Return whether a topic's samples become rows of a table.

        Kept samples may stay on the robot, and those of an unknown type may stay dead letters.
        """
        channels = self._by_topic.get(name, {})
        return any(schema.schema_encoding and not each.kept for schema, each in channels.items())

    def _close(self, channel: InboundChannel) -> None:
        name, schema = self._keys.pop(channel)
        del self._idle[channel], self._writers[channel], self._by_topic[name][schema]
        if not self._by_topic[name]:
            del self._by_topic[name]
        self._inbound.close(channel)
