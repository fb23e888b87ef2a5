"""The statistics that a participant reports to the web console on request.

The counters exist anyway. Latency is sampled only for `SAMPLING_S` after a request, by shadowing
each reader's `put` methods, so that an unobserved participant does no extra work per message.
"""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from statistics import median_low
from typing import Annotated, Literal

import msgspec

from orderwire.base import NS_PER_S, parsed
from orderwire.base.extras import release
from orderwire.messaging.clocks import Clocks
from orderwire.messaging.control import PERSISTENT, VOLATILE
from orderwire.messaging.drops import COPIES_DROPPED, SAMPLES_DROPPED
from orderwire.messaging.flow.tap import Tap, TapRequest
from orderwire.messaging.matching import Matching
from orderwire.messaging.permissions import allows
from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import Counters, Sample
from orderwire.messaging.writer import Writer
from orderwire.net.identity import Identity

SAMPLING_S = 10.0
LATENCY_WINDOW_NS = 5 * NS_PER_S
LATENCIES_MAX = 128
"""Latest deliveries of each reader that latency is computed from."""
READERS_MAX = 2_048
"""Readers in one report, which must fit a frame."""
_DROPS = tuple(name for name in COPIES_DROPPED if name != "unclaimed")
"""An unclaimed message is no loss: the participant had no reader for it."""

_release = cache(release)
_decode_request = msgspec.msgpack.Decoder(TapRequest).decode


class Latency(msgspec.Struct, frozen=True):
    """Time from write to delivery."""

    p50_ns: int
    p99_ns: int


class EndpointReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A writer or reader. Its figures are absent if the requester may not read the topic."""

    key: int
    reads: bool
    topic: str
    """A name, or a reader's pattern."""
    order: str
    """`Order.key`."""
    durability: Annotated[int, msgspec.Meta(ge=VOLATILE, le=PERSISTENT)] | None = None
    own: bool = True
    """Whether a reader also receives its participant's writes."""
    samples: int | None = None
    """Written, or delivered."""
    of_pattern: bool = False
    """Whether these samples also count for a writer of a pattern, which sent them live."""
    queued: int | None = None
    drops: dict[str, int] = {}
    latency: Latency | None = None


class MemberReport(msgspec.Struct, kw_only=True):
    """One participant's cumulative statistics. Decoders ignore unknown fields."""

    version: Literal[1]
    session: int
    """Random id of this incarnation."""
    monotonic_ns: int
    subscribe: tuple[str, ...]
    """The patterns that its certificate allows it to read."""
    endpoints: list[EndpointReport]
    release: str = ""
    """Its version of Orderwire; empty before 0.3.0."""
    omitted: int = 0
    """Readers beyond `READERS_MAX`."""
    payload_bytes: int | None = None
    drops: dict[str, int] = {}
    """Messages that reached no reader. Like `payload_bytes`, only for unrestricted requesters."""
    latency: Latency | None = None
    offset_ns: int | None = None
    """Its wall clock minus the median of its connected peers' clocks."""
    skew_ns: int | None = None
    """Bound on the difference of its group time from any connected peer's."""


class _Probe:
    """Records the time and latency of the first sample of each delivery to a reader."""

    def __init__(self, reader: Reader) -> None:
        self.latencies: deque[tuple[int, int]] = deque(maxlen=LATENCIES_MAX)
        self.shadowed = vars(reader).get("put")
        """The wrapper of a reader that has a deadline."""
        record, put = self.latencies.append, reader.put

        def probed_put(samples: Sequence[Sample]) -> None:
            if samples and not (first := samples[0]).replayed:
                record((first.delivered, first.delivered - first.stamp))
            put(samples)

        reader.put = probed_put  # type: ignore[method-assign]


def _latency(values: Iterable[int]) -> Latency | None:
    ordered = sorted(values)
    if not ordered:
        return None
    return Latency(ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100])


def _nonzero(counters: object, names: Iterable[str]) -> dict[str, int]:
    return {name: count for name in names if (count := getattr(counters, name))}


class Reporter:
    """Responds to the statistics requests that one participant receives."""

    def __init__(
        self,
        identity: Identity,
        matching: Matching,
        clocks: Clocks,
        counters: Callable[[], Counters],
        writers: Iterable[Writer],
    ) -> None:
        self._identity = identity
        self._matching = matching
        self._clocks = clocks
        self._counters = counters
        self._writers = writers
        self.more_drops: Callable[[], Mapping[str, int]] = dict
        """Internal: returns the application's own drops by reason, such as a bridge's."""
        self._session = secrets.randbits(63)
        self.tap = Tap(self._session, writers, clocks.clock.now)
        self._probes: dict[Reader, _Probe] = {}
        self._timer: asyncio.TimerHandle | None = None

    def respond(self, requester: Identity | None, request: bytes = b"") -> bytes:
        """Return an encoded `MemberReport`, or a `TapResponse` to a `TapRequest`.

        Both cover the topics that `requester` may read. Raises RemoteProtocolError.
        """
        granted = (requester or Identity()).subscribe
        if request:
            poll = parsed(_decode_request, request, "invalid request for samples")
            return msgspec.msgpack.encode(self.tap.respond(poll, granted))
        unrestricted = "**" in granted

        def visible(pattern: str) -> bool:
            return unrestricted or (
                pattern in granted if "*" in pattern else allows(granted, pattern)
            )

        logged = self._logged()
        endpoints = [
            EndpointReport(
                key=2 * outlet.number,
                reads=False,
                topic=outlet.name,
                order=outlet.domain,
                durability=outlet.durability,
                samples=logged.get(outlet.history, outlet.samples)
                if visible(outlet.name)
                else None,
                of_pattern=outlet.durability == PERSISTENT and not outlet.history,
            )
            for outlet in self._matching.outlets()
        ]
        # A reader that follows its writers' orders already counts the samples of its parts.
        readers = [
            r for r in self._matching.table.readers() if getattr(r[1], "_parent", None) is None
        ]
        latencies: list[int] = []
        for number, reader, durability in readers[:READERS_MAX]:
            pattern = reader.pattern.text
            endpoint = EndpointReport(
                key=2 * number + 1,
                reads=True,
                topic=pattern,
                order=reader.domain_key,
                durability=durability,
            )
            endpoints.append(endpoint)
            if isinstance(reader, Reader):
                endpoint.own = reader._own
                if visible(pattern):
                    recent = [ns for part in reader._parts or [reader] for ns in self._sample(part)]
                    latencies += recent
                    endpoint.samples, endpoint.queued = reader.counters.delivered, reader.pending
                    endpoint.drops = _nonzero(reader.counters, SAMPLES_DROPPED)
                    endpoint.latency = _latency(recent)
        self._keep_sampling()
        report = MemberReport(
            version=1,
            session=self._session,
            monotonic_ns=time.monotonic_ns(),
            subscribe=self._identity.subscribe,
            endpoints=endpoints,
            release=_release(),
            omitted=max(0, len(readers) - READERS_MAX),
            latency=_latency(latencies),
        )
        if unrestricted:
            counters = self._counters()
            report.payload_bytes = counters.payload_bytes
            report.drops = {**_nonzero(counters, _DROPS), **self.more_drops()}
        if peers := self._clocks.measured().values():
            report.offset_ns = -median_low(each.offset_ns for each in peers)
            report.skew_ns = max(each.skew_ns for each in peers)
        return msgspec.msgpack.encode(report)

    def stop_sampling(self) -> None:
        """Remove all latency probes."""
        if self._timer is not None:
            self._timer.cancel()
        self._remove(list(self._probes))

    def _logged(self) -> dict[int, int]:
        """Count the samples of pattern writers, which bypass their outlets, by stream id."""
        writers = [writer for writer in self._writers if "*" in writer.topic.name]
        streams = [getattr(writer, "_stream", None) for writer in writers]
        return {stream.id: stream.written for stream in streams if stream is not None}

    def _sample(self, reader: Reader) -> list[int]:
        now = self._clocks.clock.now
        if reader not in self._probes:
            self._probes[reader] = _Probe(reader)
        since = now() - LATENCY_WINDOW_NS
        return [latency for at, latency in self._probes[reader].latencies if at >= since]

    def _keep_sampling(self) -> None:
        self._remove([reader for reader in self._probes if reader.closed])
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(SAMPLING_S, self.stop_sampling)

    def _remove(self, readers: list[Reader]) -> None:
        for reader in readers:
            shadowed = self._probes.pop(reader).shadowed
            vars(reader).pop("put", None)
            if shadowed is not None and not reader.closed:
                vars(reader)["put"] = shadowed
