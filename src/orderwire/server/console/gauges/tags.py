"""Finds numbers by their tags, with the tag table's decoder.

That decoder loads Arrow, so this module is imported only once a plain path has not found a number.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from orderwire.base import NS_PER_MS
from orderwire.base.extras import optional_imports
from orderwire.base.names import decode
from orderwire.pipeline.decoding.formats.tags.payloads import read_payload
from orderwire.pipeline.decoding.formats.tags.readings import AMBIGUOUS_TIME, TagMessage
from orderwire.pipeline.decoding.formats.tags.settings import TagList, TagSettings
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.kafka_client import FIXED_SETTINGS, KafkaClient
from orderwire.server.console.gauges.selection import is_sparkplug
from orderwire.server.console.gauges.state import AHEAD_MS_MAX, GaugePass, NodePlace
from orderwire.server.console.rows import headers_of

if TYPE_CHECKING:
    from orderwire.pipeline.decoding.formats.sparkplug.rows import MetricRows

_LOG = logging.getLogger(__name__)


class _Metrics(TagMessage):
    """The readings of a Sparkplug message, whose current values are in chronological order."""

    def finish(self, default_us: int | None = None) -> None:
        """Keep the name of a metric that is repeated with the same time."""


class TagNumbers:
    """Decodes payloads to their numbers by tag.

    It reads Sparkplug's births as an ingest does, but only for messages that need them.

    Args:
        lists: The values of `--gauge-list`.
        client: The settings of a Kafka client.
        folder: Keeps the births beyond the log's retention.
    """

    def __init__(
        self, lists: Iterable[str], client: Mapping[str, Any], folder: Path | None
    ) -> None:
        # A unit such as °C in another character set must not hide a payload's numbers.
        self._settings = TagSettings(lists=tuple(map(TagList.parse, lists)), charset="latin-1")
        self._client_settings = [each for each in client.items() if each[0] not in FIXED_SETTINGS]
        self._folder = folder
        self._client: KafkaClient | None = None
        self._held = ExitStack()
        self._decoders: dict[str, MetricRows] = {}
        """By Kafka topic, a decoder with the births that this pass has read."""
        self._has_warned = False

    def close(self) -> None:
        """Close the client."""
        self._held.close()

    def begin_pass(self) -> None:
        """Look for new births when one is next needed."""
        self._decoders.clear()

    def numbers(self, topic: str, record: Any, *, is_shared: bool) -> dict[str, float]:
        """Return each tag's latest number of good quality."""
        recorded_us = record.timestamp()[1] * 1_000
        message: TagMessage = _Metrics(self._settings, recorded_us)
        if is_sparkplug(topic):
            try:
                self._read_metrics(message, topic, record, is_shared)
            except (UndecodableError, PipelineError, ImportError) as error:
                if not self._has_warned:
                    _LOG.warning("the gauges cannot read a message of %r: %s", topic, error)
                self._has_warned = True
        if not message.readings:
            message = read_payload(decode(topic), record.value(), self._settings, recorded_us)
            future_us = recorded_us + AHEAD_MS_MAX * 1_000
            message.readings.sort(key=lambda it: ((at := it.time_us or 0) <= future_us, at))
        return {
            each.tag: each.number
            for each in message.readings
            if each.number is not None and each.quality in (None, AMBIGUOUS_TIME)
        }

    def place(self, record: Any, current: GaugePass) -> NodePlace:
        """Return a Sparkplug record's place in the order by which an ingest finds its birth."""
        timestamp_ms = record.timestamp()[1]
        place = NodePlace((timestamp_ms * NS_PER_MS, 0, 0))
        with suppress(ImportError):  # `numbers` warns of it
            from orderwire.pipeline.decoding.formats.sparkplug.births import BirthHistory

            event = BirthHistory().event_of(record.value(), headers_of(record), timestamp_ms)
            place = NodePlace(event.at, event.session, event.seq, event.order)
        stamp_ns, number, sent_ms = place.at
        if stamp_ns > (now_ns := (current.wall_ms + 1) * NS_PER_MS):  # later records must follow it
            place.at = now_ns, stamp_ns + number, sent_ms
        place.partition = f"{record.topic()}/{record.partition()}"
        place.offset = record.offset()
        place.read_ms = current.now_ms
        return place

    def _read_metrics(self, message: TagMessage, topic: str, record: Any, is_shared: bool) -> None:
        with optional_imports():
            from orderwire.pipeline.decoding.formats.sparkplug.payloads import ForeignPayloadError
            from orderwire.pipeline.decoding.formats.sparkplug.rows import MetricRows
            from orderwire.pipeline.decoding.formats.tags.metrics import read_metrics

        columns = {
            "key": topic.encode(),
            "value": record.value(),
            "timestamp_ms": record.timestamp()[1],
            "headers": [{"key": key, "value": value} for key, value in headers_of(record)],
        }
        log = record.topic()
        without_births = MetricRows(None, {})
        try:
            read_metrics(message, self._decoders.get(log, without_births), columns)
        except ForeignPayloadError:
            return
        except UndecodableError:
            if log in self._decoders:
                raise
            self._decoders[log] = without_births  # a pass makes one attempt
            self._decoders[log] = self._with_births(log, is_shared)
            self._read_metrics(message, topic, record, is_shared)

    def _with_births(self, log: str, is_shared: bool) -> "MetricRows":
        from orderwire.pipeline.decoding.formats.sparkplug.format import Sparkplug

        if self._client is None:
            client = KafkaClient(self._client_settings)
            self._client = self._held.enter_context(closing(client))
        if self._folder is None:
            scratch = TemporaryDirectory(prefix="orderwire-births-")
            self._folder = Path(self._held.enter_context(scratch))
        shared = [log] if is_shared else []
        return Sparkplug.read_contexts(self._client, self._folder, [log], shared)[log]
