"""Searches a log for the last record of some persistent streams, on behalf of a spool.

The client sends an ordinary Fetch whose rack id is `orderwire-streams:CLAIMANT:ID,ID,...`. The
response looks like a compacted log that has kept only those records, without keys and values. A
broker that does not know this extension sends all records, which gives the client the same result.
"""

import re

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.caches import remember
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log.empty import SPAN_MAX, empty_batch
from orderwire.broker.partitions import Partition
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests.fetch import FetchPlan, failed_partition, fetch
from orderwire.broker.requests.permission import may_topic
from orderwire.broker.state import BrokerState
from orderwire.broker.stream_fences import matching_records
from orderwire.broker.wire.batch import walk
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.fetch import FetchPartition, PartitionData
from orderwire.kafka.operations import Operation
from orderwire.kafka.parts import FileSlice

STEP_BYTES = 2 << 20
"""The most bytes that one step reads. Other requests are served between the steps."""
SEARCH_NS = 3 * NS_PER_S
"""After this long the response reports the progress, and the client's next fetch continues."""
CLAIM_NS = 3 * NS_PER_S
"""After a claimant's search, others wait this long, so that only one copy of a spool uploads."""
CLAIMS_MAX = 16_384
"""Claimed streams per topic."""
FENCING_DIGITS = 32
"""A claimant of this length also raises a fence (see `stream_fences`), if it may write."""

_QUERY = re.compile(r"orderwire-streams:([0-9a-f]{0,32}):([0-9]{1,19}(?:,[0-9]{1,19}){,999})")


def fetch_or_search(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Handle a Fetch request."""
    if not request.body.rack_id or (query := _QUERY.fullmatch(request.body.rack_id)) is None:
        return fetch(broker, request, now)
    streams = set(query[2].encode().split(b","))
    broker.parked.run_in_steps(StreamSearch(broker, request, now, query[1], streams))
    return Outcome.PARKED


class _Scan:
    """The progress in one partition."""

    def __init__(self, start: int) -> None:
        self.start = self.offset = start
        self.epoch = -1
        self.found: dict[bytes, tuple[int, bytes]] = {}
        """By stream, the offset of its last record and a batch with that record's header."""
        self.failure: PartitionData | None = None

    def read(self, data: bytes, streams: set[bytes]) -> None:
        """Include the next batches."""
        view = memoryview(data)
        for at, header in walk(view):
            for stream, record in matching_records(view, at, header, streams):
                if record.offset >= self.start:
                    batch = build_batch(
                        [
                            KafkaRecord(
                                value=None,
                                key=None,
                                timestamp=record.timestamp,
                                headers=record.headers[:1],
                            )
                        ],
                        base_offset=record.offset,
                        leader_epoch=header.leader_epoch,
                    )
                    self.found[stream] = record.offset, bytes(batch)
            self.offset = header.last_offset + 1
            self.epoch = header.leader_epoch

    def result(self) -> bytes:
        """Return batches that take a consumer to the end of what was searched."""
        found = sorted(self.found.values())
        batches = [batch for _, batch in found]
        rest = found[-1][0] + 1 if found else self.start
        if rest < self.offset:
            first = max(rest, self.offset - SPAN_MAX)
            batches.append(empty_batch(first, self.offset - 1, self.epoch))
        return b"".join(batches)


class StreamSearch(FetchPlan):
    """A search request, which reads as a fetch does, with the same permissions and errors."""

    def __init__(
        self,
        broker: BrokerState,
        request: Request,
        now: Instant,
        claimant: str,
        streams: set[bytes],
    ) -> None:
        super().__init__(broker, request, now)
        self._claimant = claimant
        self._streams = streams
        self._deadline = now + SEARCH_NS
        self._idle_until = now + request.body.max_wait_ms * NS_PER_MS
        self._scans: dict[tuple[str, int], _Scan] = {}

    def _redirect(self, replicas: Replicas, now: Instant) -> None:
        """Do not redirect the client: the leader has the claims."""

    def step(self, now: Instant) -> Reply | None:
        """Search further, and return the response once it is due."""
        has_more = any(
            self._advance(topic, ask, partition, now)
            for topic, _, asked in self._topics
            for ask, partition in asked
        )
        if now < self._deadline and (has_more or now < self._idle_until):
            return None
        return self.attempt(at_deadline=True)

    def _advance(
        self, topic: str, ask: FetchPartition, partition: Partition | None, now: Instant
    ) -> bool:
        """Search one step of a partition; return whether there was anything to read."""
        scan = self._scans.setdefault((topic, ask.partition), _Scan(ask.fetch_offset))
        if scan.failure is not None:
            return False
        further = replace(ask, fetch_offset=scan.offset, partition_max_bytes=STEP_BYTES)
        answer = super()._read(topic, further, partition, STEP_BYTES, first=True, at_deadline=True)
        error = answer.error_code
        records = answer.records
        if not error and partition is not None and not self._claim(partition, now):
            error = ErrorCode.OFFSET_NOT_AVAILABLE
        if not error and records:
            try:
                data = records.read() if isinstance(records, FileSlice) else bytes(records)
                scan.read(data, self._streams)
                return True
            except OSError:
                error = ErrorCode.KAFKA_STORAGE_ERROR
            except RemoteProtocolError:
                error = ErrorCode.CORRUPT_MESSAGE
        if error:
            scan.failure = failed_partition(ask, error)
        return False

    def _claim(self, partition: Partition, now: Instant) -> bool:
        """Claim all streams, unless another client has one. The first partition decides."""
        if not self._claimant or partition.index != 0:
            return True
        claims = partition.claims
        for stream in self._streams:
            claimant, until = claims.get(stream, (self._claimant, now))
            if claimant != self._claimant and now < until:
                return False
        for stream in self._streams:
            remember(claims, stream, (self._claimant, now + CLAIM_NS), CLAIMS_MAX)
        while next(iter(claims.values()))[1] <= now:
            del claims[next(iter(claims))]
        if may_topic(self._broker, self.request, Operation.WRITE, partition.topic):
            raises = len(self._claimant) == FENCING_DIGITS
            self._broker.fences.claim(
                partition.topic, self._streams, self._claimant, now, raises=raises
            )
        return True

    def _read(
        self,
        topic: str,
        ask: FetchPartition,
        partition: Partition | None,
        left: int,
        *,
        first: bool,
        at_deadline: bool,
    ) -> PartitionData:
        """Return the result for one partition."""
        if (scan := self._scans.get((topic, ask.partition))) is None:  # its turn has not come
            return failed_partition(ask, ErrorCode.OFFSET_NOT_AVAILABLE)
        if scan.failure is not None:
            return scan.failure
        answer = super()._read(topic, ask, partition, left=0, first=False, at_deadline=True)
        return answer if answer.error_code else replace(answer, records=scan.result())
