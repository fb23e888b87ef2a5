"""MAP summaries: a version, an endpoint count and a 32-bit hash per topic and endpoint kind.

Large domains and gateway backbones broadcast summaries in place of MAPs, and a receiver requests
details of possible matches. The hashes dominate a summary's size. Unlike a Bloom filter they need
no tuning, and a collision only costs bytes. Reader patterns are sent verbatim, because a writer
cannot match against their hashes. [FDP/1 5]
"""

import struct
import zlib
from collections.abc import Callable, Iterable
from typing import Annotated, TypeAlias

import msgspec

from orderwire.base import LocalProtocolError, RemoteProtocolError, parsed
from orderwire.messaging.discovery.core.map_codec import CHANGES_MAX
from orderwire.messaging.discovery.core.maps import (
    PATTERN_MARK,
    EndpointData,
    EndpointKind,
    ParticipantData,
)
from orderwire.messaging.discovery.core.messages import PATTERNS_MAX, Count, MapRecord, Text

HASHES_MAX = 1 << 20
"""Hashes per summary."""
HASH_BYTES = 4

Matches: TypeAlias = Callable[[str, str], bool]
"""Whether a reader's topic or pattern (first argument) matches a writer's topic (second)."""
Patterns: TypeAlias = Annotated[tuple[Text, ...], msgspec.Meta(max_length=PATTERNS_MAX)]


def same_topic(reader: str, writer: str) -> bool:
    """Match by equality, without patterns."""
    return reader == writer


def topic_hash(kind: EndpointKind, topic: str) -> int:
    """Return the CRC-32 of an endpoint kind and a topic.

    The kind is a prefix byte. As the CRC's initial value it could cancel against the first letter.
    """
    return zlib.crc32(bytes((kind,)) + topic.encode())


def pack_hashes(hashes: Iterable[int]) -> bytes:
    """Encode hashes in ascending order, four bytes each."""
    ordered = sorted(hashes)
    return struct.pack(f">{len(ordered)}I", *ordered)


def unpack_hashes(data: bytes) -> tuple[int, ...]:
    """Decode hashes. Raises RemoteProtocolError for a bad length or order."""
    count, rest = divmod(len(data), HASH_BYTES)
    if rest or count > HASHES_MAX:
        raise RemoteProtocolError(
            f"{len(data)} bytes of hashes; expected at most {HASHES_MAX} of {HASH_BYTES}"
        )
    hashes = struct.unpack(f">{count}I", data)
    if any(map(int.__ge__, hashes, hashes[1:])):
        raise RemoteProtocolError(f"{count} hashes are not in ascending order")
    return hashes


class Summary(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """The summary of a participant's endpoints or, if `domain` is set, of a whole domain's."""

    ver: Count
    """Increases with every change of the summarised data, even if the hashes stay the same."""
    endpoints: Count
    hashes: bytes
    """As encoded by `pack_hashes`."""
    patterns: Patterns = ()
    """Reader patterns, sorted. Each also has an entry in `hashes`."""
    domain: Text = ""
    participant: ParticipantData | None = None
    """The owner; None in a domain's summary."""


class SummaryDelta(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    """The difference between two summaries. None means that a field is unchanged."""

    ver: Count
    endpoints: Count
    added: bytes = b""
    removed: bytes = b""
    patterns: Patterns | None = None
    participant: ParticipantData | None = None


_encode = msgspec.msgpack.Encoder().encode
_summary_decoder = msgspec.msgpack.Decoder(Summary)
_delta_decoder = msgspec.msgpack.Decoder(SummaryDelta)


def summary_of(
    ver: int,
    endpoints: Iterable[EndpointData],
    *,
    participant: ParticipantData | None = None,
    domain: str = "",
) -> Summary:
    """Summarise endpoints. Raises LocalProtocolError for too many topics or patterns."""
    every = list(endpoints)
    topics = {(each.kind, each.topic) for each in every}
    hashes = {topic_hash(kind, topic) for kind, topic in topics}
    patterns = tuple(sorted(topic for kind, topic in topics if is_pattern(kind, topic)))
    if len(hashes) > HASHES_MAX or len(patterns) > PATTERNS_MAX:
        raise LocalProtocolError(
            f"{len(hashes)} topics and {len(patterns)} patterns; a summary has at most"
            f" {HASHES_MAX} and {PATTERNS_MAX}"
        )
    return Summary(ver, len(every), pack_hashes(hashes), patterns, domain, participant)


def is_pattern(kind: EndpointKind, topic: str) -> bool:
    """Whether an endpoint is a reader of a topic pattern."""
    return kind is EndpointKind.READER and PATTERN_MARK in topic


def encode_summary(summary: Summary) -> bytes:
    """Encode a summary as a snapshot."""
    return _encode(summary)


def decode_summary(record: MapRecord) -> Summary:
    """Decode a summary and apply its deltas. Raises RemoteProtocolError."""
    if len(record.deltas) > CHANGES_MAX:
        raise RemoteProtocolError(f"summary has {len(record.deltas)} deltas; at most {CHANGES_MAX}")
    summary = parsed(_summary_decoder.decode, record.full, "invalid summary")
    deltas = [parsed(_delta_decoder.decode, each, "invalid summary") for each in record.deltas]
    hashes = set(unpack_hashes(summary.hashes))
    for delta in deltas:
        removed, added = set(unpack_hashes(delta.removed)), set(unpack_hashes(delta.added))
        if not removed <= hashes or added & hashes:
            raise RemoteProtocolError("delta does not apply to this summary")
        hashes = hashes - removed | added
        summary = msgspec.structs.replace(
            summary,
            ver=delta.ver,
            endpoints=delta.endpoints,
            patterns=summary.patterns if delta.patterns is None else delta.patterns,
            participant=delta.participant or summary.participant,
        )
    if not deltas:
        return summary
    return msgspec.structs.replace(summary, hashes=pack_hashes(hashes))


class CompactSummaries:
    """The `commands.MapForm` for summaries."""

    def difference(self, old: bytes, new: bytes) -> bytes:
        """Return the delta between two local summaries."""
        before, after = _summary_decoder.decode(old), _summary_decoder.decode(new)
        was, now = set(unpack_hashes(before.hashes)), set(unpack_hashes(after.hashes))
        return _encode(
            SummaryDelta(
                after.ver,
                after.endpoints,
                pack_hashes(now - was),
                pack_hashes(was - now),
                None if after.patterns == before.patterns else after.patterns,
                None if after.participant == before.participant else after.participant,
            )
        )

    def shortened(self, record: MapRecord) -> MapRecord:
        """Apply the deltas to the snapshot. A malformed record becomes empty, so it cannot grow."""
        try:
            return MapRecord(record.ver, encode_summary(decode_summary(record)))
        except RemoteProtocolError:  # Decoding the empty record reports the error.
            return MapRecord(record.ver, b"")


class Interests:
    """An index of local endpoints that determines which remote endpoints match."""

    def __init__(self, endpoints: Iterable[EndpointData], matches: Matches = same_topic) -> None:
        self._matches = matches
        self._topics: dict[EndpointKind, set[str]] = {kind: set() for kind in EndpointKind}
        for each in endpoints:
            self._topics[each.kind].add(each.topic)
        self._hashes = {
            topic_hash(kind.opposite, topic)
            for kind, topics in self._topics.items()
            for topic in topics
        }
        self.patterns = tuple(
            sorted(
                topic
                for topic in self._topics[EndpointKind.READER]
                if is_pattern(EndpointKind.READER, topic)
            )
        )

    def is_match(self, kind: EndpointKind, topic: str) -> bool:
        """Whether a remote endpoint of this kind and topic matches a local one."""
        if kind is EndpointKind.WRITER:
            return topic in self._topics[EndpointKind.READER] or any(
                self._matches(pattern, topic) for pattern in self.patterns
            )
        writers = self._topics[EndpointKind.WRITER]
        return topic in writers or (
            is_pattern(kind, topic) and any(self._matches(topic, each) for each in writers)
        )

    def wanted(self, summary: Summary) -> "Wanted":
        """Return what to request from a summary's owner. Raises RemoteProtocolError."""
        hashes = self._hashes.intersection(unpack_hashes(summary.hashes))
        for pattern in summary.patterns:
            if self.is_match(EndpointKind.READER, pattern):
                hashes.add(topic_hash(EndpointKind.READER, pattern))
        return Wanted(frozenset(hashes), self.patterns if summary.endpoints else ())


class Wanted(msgspec.Struct, frozen=True):
    """The selection of an ASK: endpoints by hash, and writers by pattern."""

    hashes: frozenset[int] = frozenset()
    patterns: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.hashes or self.patterns)

    def covers(self, other: "Wanted") -> bool:
        """Whether this selection includes all of the other."""
        return self.hashes >= other.hashes and set(self.patterns) >= set(other.patterns)


class EndpointIndex:
    """An index of local endpoints by hash, for serving ASKs."""

    def __init__(self, endpoints: Iterable[EndpointData], matches: Matches = same_topic) -> None:
        self._matches = matches
        self._by_hash: dict[int, list[EndpointData]] = {}
        for each in endpoints:
            self._by_hash.setdefault(topic_hash(each.kind, each.topic), []).append(each)

    def matching(self, wanted: Wanted) -> list[EndpointData]:
        """Return the endpoints with the requested hashes and the writers that match a pattern."""
        asked = {key for key in wanted.hashes if key in self._by_hash}
        if wanted.patterns:
            for key, endpoints in self._by_hash.items():
                if any(self._matches_pattern(each, wanted.patterns) for each in endpoints):
                    asked.add(key)
        return sorted(
            (each for key in asked for each in self._by_hash[key]), key=lambda each: each.key
        )

    def _matches_pattern(self, endpoint: EndpointData, patterns: tuple[str, ...]) -> bool:
        return endpoint.kind is EndpointKind.WRITER and any(
            self._matches(pattern, endpoint.topic) for pattern in patterns
        )
