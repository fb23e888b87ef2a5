"""Lets only one producer append a persistent stream whose writer has left its total-order group.

Another member then searches the log and appends what is missing. A request of the writer may still
be in the network, and would repeat those records when it arrives. So the search raises a fence:
the first producer that appends the stream after it is the only one that may, until the next claim.

Fences are kept in memory, by the broker that has served the search.
"""

import re
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from orderwire.base import NS_PER_S, Instant, RemoteProtocolError
from orderwire.base.caches import remember
from orderwire.broker.wire.batch import HEADER_BYTES, BatchHeader, walk
from orderwire.broker.wire.compression import decompress
from orderwire.broker.wire.records import KafkaRecord, records_of_batch

FENCE_NS = 3_600 * NS_PER_S
"""Longer than TCP retransmits a request, and than a cut-off member considers itself a member."""
FENCES_MAX = 16_384

_HEADER = "orderwire"
_STREAM = re.compile(rb"\[[12],(\d+),")
_NAMED_STREAM = re.compile(_HEADER.encode() + rb"[\x80-\xff]*." + _STREAM.pattern, re.DOTALL)


def matching_records(
    data: memoryview, at: int, header: BatchHeader, streams: AbstractSet[bytes]
) -> Iterator[tuple[bytes, KafkaRecord]]:
    """Yield each stream's last record in a batch. Most batches need no parsing."""
    body = decompress(header.attributes, data[at + HEADER_BYTES : at + header.size_bytes])
    if streams.isdisjoint(_NAMED_STREAM.findall(body)):
        return
    last = {}
    for record in records_of_batch(data, at):
        name, value = record.headers[0] if record.headers else ("", None)
        if name == _HEADER and (match := _STREAM.match(value or b"")) and match[1] in streams:
            last[match[1]] = record
    yield from last.items()


@dataclass
class _Fence:
    claimant: str
    until: int
    producer: int | None = None


class StreamFences:
    """A broker's fences."""

    def __init__(self) -> None:
        self.topics: dict[str, dict[bytes, _Fence]] = {}
        """By topic and stream, oldest first."""

    def claim(
        self, topic: str, streams: Iterable[bytes], claimant: str, now: Instant, *, raises: bool
    ) -> None:
        """Admit the next producer of these streams. A new fence is added only with `raises`."""
        fences = self.topics.setdefault(topic, {})
        for stream in streams:
            old = fences.get(stream)
            if raises if old is None else old.claimant != claimant:
                remember(fences, stream, _Fence(claimant, now + FENCE_NS), FENCES_MAX)
        for each in list(self.topics):
            self._expire(each, now)

    def _expire(self, topic: str, now: Instant) -> None:
        fences = self.topics[topic]
        while fences and next(iter(fences.values())).until <= now:
            del fences[next(iter(fences))]
        if not fences:
            del self.topics[topic]

    def admits(self, topic: str, records: object, now: Instant) -> bool:
        """Return whether these batches may be appended."""
        fences = self.topics.get(topic)
        if fences is None or not isinstance(records, bytes | bytearray | memoryview):
            return True
        self._expire(topic, now)
        view = memoryview(records)
        try:
            for at, header in walk(view):
                for stream, _ in matching_records(view, at, header, fences.keys()):
                    if fences[stream].producer not in (None, header.producer_id):
                        return False
                    fences[stream].producer = header.producer_id
        except RemoteProtocolError:
            pass  # the log refuses a malformed batch with the right error
        return True
