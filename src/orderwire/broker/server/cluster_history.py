"""Publishes a broker's replication history to a topic of its cluster, for the replication audit.

The history has elections, republished orphans, log start offsets, and each advance of a high
watermark with its batches. It omits the internal topics and its own, where each row would cause
another.
"""

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from orderwire.broker.log import LogDamaged, Refused, StorageError
from orderwire.broker.metadata.topics import INTERNAL_TOPICS
from orderwire.broker.partitions import Partition
from orderwire.broker.replication import effects
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.server.history_options import HistoryOptions
from orderwire.broker.server.history_publisher import HistoryPublisher, Job, RowSink, topic_sink
from orderwire.broker.server.history_spool import Advanced, HistoryRow, HistorySpool, Told
from orderwire.broker.wire.batch import walk
from orderwire.trace.replication_events import (
    ElectionEvent,
    LogStart,
    LossEvent,
    Missing,
    RepublishEvent,
)

_LOG = logging.getLogger(__name__)
SPOOL = "history"
ROWS_MAX = 100_000
"""Limit on unacknowledged rows. Further rows are dropped, and only their count is recorded."""
SPOOL_BYTES_MAX = 1 << 23
"""Above this size, publishing pauses until no row is in flight and the spool can be rewritten."""
_TICK_S = 0.02
_TICK_BYTES = 4 << 20
_PIECE_BYTES = 1 << 20
_READ_ATTEMPTS_MAX = 3_000
"""Attempts to read the batches of an unavailable partition: one minute's worth."""
_CLOSE_S = 2.0
_COMPACTED = 0
"""The `life` of a replica whose commits are not recorded."""
_ANY = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class Finds(Protocol):
    """The part of a broker that the history uses."""

    def partition(self, topic: str, index: int) -> Partition | None:
        """Return a partition, if this broker has it."""
        ...


class ClusterHistory:
    """One broker's history. Use it only on the broker's event loop."""

    def __init__(self, options: HistoryOptions, data: Path, me: BrokerId, incarnation: str) -> None:
        self.options = options
        self._me = me
        self._writer = f"{me}/{incarnation}"
        self._last_incarnation = time.time_ns()
        self._positions: Counter[tuple[str, int]] = Counter()
        self._incarnations: dict[tuple[str, int], tuple[Partition, int]] = {}
        self._starts: dict[tuple[str, int], int] = {}
        self._dropped: Counter[tuple[str, int]] = Counter()
        self._spool = HistorySpool(data / SPOOL)
        self._waiting: deque[HistoryRow] = deque(self._spool.recover())
        self._absent: list[tuple[HistoryRow, int]] = []
        """Rows whose batches could not be read yet, and how often that was tried."""
        self._submitted = 0
        self._broker: Finds | None = None
        self._publisher: HistoryPublisher | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def start(self, broker: Finds, run_id: str, listens: tuple[str, int]) -> None:
        """Publish through the broker's own listener."""
        host, port = listens
        host = _ANY.get(host, host)
        servers = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        options = self.options
        self.publish(broker, run_id, lambda: topic_sink(servers, options.topic, options.client))

    def publish(self, broker: Finds, run_id: str, make_sink: Callable[[], RowSink]) -> None:
        """Start publishing. `make_sink` is called again after a sink has failed."""
        loop = asyncio.get_running_loop()

        def lost(rows: Mapping[tuple[str, int], int]) -> None:
            loop.call_soon_threadsafe(self._lost, rows)

        self._broker = broker
        self._publisher = HistoryPublisher(run_id, make_sink, lost)
        self._publisher.start()
        self._arm()

    # -- recording --------------------------------------------------------------------------

    def noted(self, topic: str, index: int, event: effects.Event) -> None:
        """Record a replica's event, if the audit needs it."""
        match event:
            case effects.Elected(epoch):
                self._record(topic, index, ElectionEvent(epoch, self._me))
            case effects.LostRange(epoch, start, end, unclean):
                self._record(topic, index, LossEvent(epoch, self._me, start, end, unclean=unclean))
            case effects.Republished(_, new_offset, duplicate):
                if not duplicate:
                    self._record(topic, index, RepublishEvent(new_offset))

    def advanced(self, partition: Partition, high_watermark: int) -> None:
        """Record a new high watermark, before the partition adopts it."""
        key = (partition.topic, partition.index)
        known = self._incarnations.get(key)
        if partition.log.config.compacts:  # Replicas may differ, which I1–I10 would reject.
            if known != (partition, _COMPACTED):
                self._incarnations[key] = (partition, _COMPACTED)
                self._record(*key, Missing("the batches of a compacted topic", 0))
            return
        if known is None or known[0] is not partition or known[1] == _COMPACTED:
            # A reopened replica is a new incarnation, whose high watermark may start lower.
            self._last_incarnation += 1
            known = self._incarnations[key] = (partition, self._last_incarnation)
        start = partition.log.start_offset
        if start > self._starts.get(key, 0):
            self._starts[key] = start
            self._record(*key, LogStart(start))
        if high_watermark != partition.high_watermark:
            advance = Advanced(self._me, known[1], partition.high_watermark, high_watermark)
            self._record(*key, advance)

    def flush(self) -> None:
        """Write the new rows to the spool, where they survive a crash of the process."""
        if not self._closed:
            with suppress(OSError):  # The next tick retries, and logs the error.
                self._spool.flush()
            self._arm()

    def _record(self, topic: str, index: int, event: Told) -> None:
        if self._closed or topic in (self.options.topic, *INTERNAL_TOPICS):
            return
        key = (topic, index)
        if self._backlog >= ROWS_MAX:
            self._dropped[key] += 1
            return
        self._record_dropped(key)
        self._add(key, event)

    def _record_dropped(self, key: tuple[str, int]) -> None:
        dropped = self._dropped.pop(key, 0)
        if dropped:
            self._add(key, Missing(f"what broker {self._me} could not write down", dropped))

    def _add(self, key: tuple[str, int], event: Told) -> None:
        position = self._positions[key]
        self._positions[key] = position + 1
        row = HistoryRow(self._writer, *key, position, time.time_ns(), event)
        self._spool.add(row)
        self._waiting.append(row)

    def _lost(self, rows: Mapping[tuple[str, int], int]) -> None:
        self._dropped.update(rows)
        self._arm()

    @property
    def _backlog(self) -> int:
        return len(self._waiting) + len(self._absent) + self._in_flight

    @property
    def _in_flight(self) -> int:
        return 0 if self._publisher is None else self._submitted - self._publisher.done

    # -- publishing -------------------------------------------------------------------------

    def _arm(self) -> None:
        busy = self._backlog or self._dropped or self._spool.size_bytes
        if self._timer is None and busy and self._publisher is not None:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self._closed:
            return
        try:
            self._submit_rows()
        except OSError as error:
            _LOG.error("cannot spool the history: %s", error)
        self._arm()

    def _submit_rows(self) -> None:
        assert self._publisher is not None
        for key in list(self._dropped):
            if self._backlog < ROWS_MAX:
                self._record_dropped(key)
        self._spool.flush()
        in_flight = self._in_flight
        waiting = bool(self._waiting or self._absent)
        if not in_flight and self._spool.size_bytes > (SPOOL_BYTES_MAX if waiting else 0):
            self._spool.replace([*(row for row, _ in self._absent), *self._waiting])
        if in_flight and self._spool.size_bytes > SPOOL_BYTES_MAX:
            return
        jobs: list[Job] = []
        size = 0
        absent, self._absent = self._absent, []
        for row, attempts in absent:
            size += self._prepare(row, attempts, jobs)
        while self._waiting and size < _TICK_BYTES:
            size += self._prepare(self._waiting.popleft(), 0, jobs)
        if jobs:
            self._submitted += len(jobs)
            self._publisher.put(jobs)

    def _prepare(self, row: HistoryRow, attempts: int, jobs: list[Job]) -> int:
        """Add a row and its batches to `jobs`, or postpone it. Return the bytes read."""
        data: bytes | None = b""
        if isinstance(row.event, Advanced):
            data = self._batches(row, row.event)
        if data is None and attempts < _READ_ATTEMPTS_MAX:
            self._absent.append((row, attempts + 1))
            return 0
        if data is None:
            lost = Missing("batches that are not here any more", 0)
            row, data = msgspec.structs.replace(row, event=lost), b""
        jobs.append((row, data))
        return len(data)

    def _batches(self, row: HistoryRow, advance: Advanced) -> bytes | None:
        """The batches between two high watermarks; None when they cannot be read now."""
        assert self._broker is not None
        partition = self._broker.partition(row.topic, row.partition)
        if partition is None or partition.given_up:
            return None
        log = partition.log
        at = max(advance.start, log.start_offset)
        pieces = []
        while at < advance.end:
            try:
                piece = log.copy(at, _PIECE_BYTES, advance.end)
            except (LogDamaged, StorageError):
                return None
            if isinstance(piece, Refused) or not piece:
                return None
            pieces.append(piece)
            at = max(header.last_offset for _, header in walk(piece)) + 1
        return b"".join(pieces)

    async def settle(self) -> None:
        """Wait briefly for pending rows before shutdown. The next process publishes the rest."""
        if self._publisher is None or self._closed:
            return
        loop = asyncio.get_running_loop()
        until = loop.time() + _CLOSE_S
        while self._backlog and loop.time() < until:
            await asyncio.sleep(_TICK_S)

    def close(self) -> None:
        """Stop publishing and close the spool."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._publisher is not None:
            self._publisher.stop()
        if not self._backlog:
            self._spool.replace([])
        self._spool.close()
