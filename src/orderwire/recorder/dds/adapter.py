"""Carries serialised samples between a DDS domain and Orderwire."""

import asyncio
import contextlib
import logging
import math
import os
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from orderwire.participant import Sample
from orderwire.recorder.adapter import Adapter, Selection
from orderwire.recorder.dds.absences import AbsenceFile
from orderwire.recorder.dds.cyclone import MATCH_S, DdsNode
from orderwire.recorder.dds.incoming import TIMESTAMP, Incoming
from orderwire.recorder.dds.known_topics import KnownTopics, default_directory
from orderwire.recorder.dds.naming import Naming
from orderwire.recorder.dds.origins import SCHEME, Origins
from orderwire.recorder.dds.outgoing import DdsOutgoing
from orderwire.recorder.dds.peers import report_peers
from orderwire.recorder.dds.progress import SAVE_S, WriterProgress, Writers
from orderwire.recorder.dds.receive_buffer import small_buffer
from orderwire.recorder.dds.receiver import DdsReceiver
from orderwire.recorder.dds.rejoining import DdsRejoining
from orderwire.recorder.dds.settings import CycloneSettings
from orderwire.recorder.dds.silence import Silence
from orderwire.recorder.dds.unreceived import Unreceived
from orderwire.recorder.inbound import Inbound
from orderwire.records.bridged import VIA

_LOG = logging.getLogger(__name__)

CHECK_S = 1.0
DISCOVERY_S = 3.0
"""How long samples from the log or from other bridges wait for DDS discovery after a start."""
SLICE_S = 0.02
"""Discovery pauses after this time, so that running publishers are read while a robot starts."""
BATCH_S = 0.002
"""Pause after taking samples, so that a fast topic is read in batches."""
RECORDING_BATCH_S = 0.02
"""A recording bridge's pause. A round costs as much CPU time as several samples."""
URGENT_S = 3.0
"""How long the pause stays short after `Incoming.urgent_at`."""
QUIET_S = 0.25
CATCH_UP_S = 1.0
"""A stopping bridge reads until no sample has come for `QUIET_S`, or for at most `CATCH_UP_S`."""
HELD_SAMPLES_MAX = 4_096
"""Samples of other bridges that wait for discovery without delaying other writers."""
_BUSY_SAMPLES = 1_024
_POLL_S = 0.01


class DdsAdapter(Adapter):
    """The adapter for a DDS domain.

    It finds topics by DDS discovery, which also restores them after a restart or an outage.

    - *Closed:* `_incoming` and `_outgoing` are `None`. `run` joins the domain, and serves it.
    - *Serving.* `stop_input` leads to Stopping. If `run` ends otherwise, a recording with a spool
      is Suspended, and any other bridge is Closed.
    - *Suspended:* the DDS readers keep what arrives, until the next `run` or `close`.
    - *Stopping* (`_stopping`): nothing more is read, and the end of `run` closes the adapter.
    """

    def __init__(
        self,
        topics_in: Selection,
        topics_out: Selection,
        *,
        domain_id: int,
        ros: bool,
        types: Iterable[os.PathLike[str]],
        merge_s: float,
        from_log: bool,
        position: str | None = None,
        origin: str | None = None,
        max_age_s: float | None = None,
    ) -> None:
        """Create the adapter. `run` joins the DDS domain.

        `position`, the name for reading the log, and `origin` serve to prevent loops.

        Outgoing samples that are older than `max_age_s` are dropped.
        """
        import cyclonedds  # noqa: F401 (a missing extra fails before joining)

        super().__init__(topics_in, topics_out)
        self._domain_id = domain_id
        self._merge_s = merge_s
        may_write_keys = bool(topics_out) and not ros
        self._settings = CycloneSettings(domain_id, key_hashes=not may_write_keys)
        self._naming = Naming(types, self.report, ros=ros)
        self._incoming: Incoming | None = None
        self._outgoing: DdsOutgoing | None = None
        self._from_log = from_log
        self._discovered_at = 0.0
        """When the initial discovery counts as complete, even if it has found nothing."""
        reads = (position, *topics_out.patterns) if position else ()
        self._origins = Origins(domain_id, origin, reads)
        self._receiver = DdsReceiver()
        self._progress = WriterProgress(self.report)
        self._receiver.on_forget = self._progress.forget
        self._known = KnownTopics(self.report)
        self._rejoining = DdsRejoining(self._settings, self.report)
        self._max_age_s = max_age_s
        self.holds_writers = not max_age_s
        self._held: deque[Sample] = deque()
        """Outgoing samples of other bridges that wait for the initial discovery."""
        self._draining: asyncio.Task[None] | None = None
        """The task that writes the backlog of `Inbound`, while there is one."""
        self._stopping = False
        self._quiet_at = 0.0
        """When the input counts as quiet, unless another sample is taken before then."""
        self._peers_seen_s = time.monotonic()
        self._unacknowledged = 0
        """The outgoing samples that were unacknowledged at `close`, and not counted as dropped."""
        self.report.set_connected("dds", False)
        self.report.recording.delay_s += merge_s

    async def run(self, inbound: Inbound) -> None:
        """See `Adapter.run`.

        A recording with a total order starts again when it loses its group. With a spool, its DDS
        readers stay, and keep the samples that arrive meanwhile.
        """
        self._member = member = inbound.participant
        self._clock = member._group_clock
        self._joined_ns = member.now_ns()
        if self._incoming is None or self._outgoing is None:
            self._connect(inbound)
        else:
            self._incoming.write_to(inbound)
            self.report.recording.set_missed_nothing(True)
            self._discover(self._node, self._incoming, self._outgoing)
        assert self._incoming is not None
        assert self._outgoing is not None
        _LOG.info("connected to DDS domain %d", self._domain_id)
        waiter = ThreadPoolExecutor(1, "orderwire-dds")
        spool = member.spool
        save_s = SAVE_S if spool is None else max(SAVE_S, spool.sync_ms / 1_000)
        saving = asyncio.create_task(
            self._progress.keep_saving(self._writers, inbound.flush, save_s)
        )
        try:
            await self._serve(self._node, inbound, self._incoming, self._outgoing, waiter)
        finally:
            if not saving.cancel():
                saving.exception()  # `Inbound.keep_flushing` raises it too
            if self._draining is not None:
                self._draining.cancel()
                self._draining = None
            self.report.recording.end()
            self.report.set_connected("dds", False)
            self._node.interrupt()
            waiter.shutdown()
            self._node.resume()
            keeps_readers = spool is not None and inbound.persistent and not self._stopping
            if not keeps_readers:
                self.close()

    def _writers(self) -> Writers:
        return {} if self._incoming is None else self._incoming.writers()

    def _finish_rejoin(self, node: DdsNode, incoming: Incoming, outgoing: DdsOutgoing) -> None:
        """Change to the node's new participant, and continue each writer after its last sample."""
        text = "samples were not acknowledged when the bridge had to join again"
        self.report.drop("out", "stopped", text, outgoing.count_unacknowledged(MATCH_S))
        arrived = {each: node.receiver.last_number(each.writer) for each in incoming.sources}
        self._take(node, incoming, outgoing)
        node.finish_rejoin()
        for source in incoming.sources:
            if number := max(arrived.get(source, 0), source.sequence):
                node.receiver.settle(source.writer, number)
            source.started = source.plain = False  # so copies are skipped
            source.arrived = 0

    def _connect(self, inbound: Inbound) -> None:
        member = inbound.participant
        naming = self._naming
        report = self.report
        origins = self._origins.written
        if (spool := member.spool) is not None:
            self._progress.open(
                spool.directory, lambda dds: (naming.topic(dds) or "") in self.topics_in
            )
            self._known.open(spool.directory)
        elif self.topics_in:
            identity = self._domain_id, sorted(self.topics_in.patterns)
            if directory := default_directory(identity):
                self._known.open(directory)
        if self.topics_in and (small := small_buffer(self._domain_id)):
            report.warn(f"{small.problem}; {small.remedy}")
        self._node = node = self._rejoining.join(
            lambda network: DdsNode(
                self._domain_id,
                member.name,
                origins,
                self._receiver,
                settings=self._settings,
                network=network,
            )
        )
        self._progress.boot.joined()
        self._incoming = incoming = Incoming(
            node,
            inbound,
            self.topics_in,
            naming,
            report,
            self._merge_s,
            origins,
            self._progress,
            self._known,
        )
        self._outgoing = DdsOutgoing(
            node,
            self.topics_out,
            naming,
            report,
            self._origins,
            max_age_s=self._max_age_s,
            now_ns=self._now_ns,
            on_reader=self._incoming.expect,
        )
        self._unreceived = Unreceived(node, incoming.losses)
        self._absences = AbsenceFile(None if spool is None else spool.directory, report)
        self._silence = Silence(node, lambda: incoming.sources, report, self._absences)
        self._silence.check(self._rejoining.linked, is_rejoining=False, is_stopping=False)
        self._discovered_at = time.monotonic() + DISCOVERY_S
        self._holding = asyncio.create_task(self._send_held(self._outgoing))

    def _now_ns(self) -> int:
        return self._clock.now()

    def close(self) -> None:
        """See `Adapter.close`."""
        if self._incoming is None or self._outgoing is None:
            return
        if not self._stopping:
            with contextlib.suppress(OSError):
                self._incoming.take_ready(self._node.ready(0), time.monotonic())
        held = len(self._incoming.merge.release(math.inf))
        self.report.drop("in", "stopped", "samples were still being merged", held)
        if self._stopping:
            self._progress.stop(self._incoming.writers(), self._incoming.writers_with_losses())
        self._known.save()
        self._absences.close()
        self._holding.cancel()
        self._outgoing.stop()
        self._unacknowledged = self._outgoing.unacknowledged
        if not (self._stopping or self._from_log):
            text = "samples were not acknowledged when the bridge had to join again"
            self.report.drop("out", "stopped", text, self._unacknowledged)
            self._unacknowledged = 0
        self._incoming = self._outgoing = None
        self._node.close()

    async def _serve(
        self,
        node: DdsNode,
        inbound: Inbound,
        incoming: Incoming,
        outgoing: DdsOutgoing,
        waiter: ThreadPoolExecutor,
    ) -> None:
        """Read the domain, until cancelled."""
        inbound.source_waits = False
        loop = asyncio.get_running_loop()
        check_at = time.monotonic() + CHECK_S
        while not self._stopping:
            now = time.monotonic()
            taken = self._take(node, incoming, outgoing)
            if taken:
                self._quiet_at = now + QUIET_S
            incoming.release(now)
            if now >= check_at:
                self._discover(node, incoming, outgoing)
                self._known.save_if_due()
                self._check(node, incoming, is_stopping=False)
                outgoing.check(now)
                check_at = now + CHECK_S
            elif incoming.is_trimming:
                incoming.trim()
            self._unreceived.watch(incoming.sources, now)
            is_rejoining = self._rejoining.is_busy(node)
            if is_rejoining and self._rejoining.advance(node, time.monotonic() + SLICE_S):
                self._finish_rejoin(node, incoming, outgoing)
            if (draining := self._drain(inbound)) and incoming.can_pause:
                while not draining.done() and incoming.can_pause:
                    await asyncio.wait([draining], timeout=MATCH_S)
                    self._discover(node, incoming, outgoing)
            elif taken or incoming.is_trimming or is_rejoining:
                await asyncio.sleep(self._pause_s(taken, inbound, incoming))
            else:
                until = min(incoming.merge.due_s or check_at, incoming.lookups.due_s, check_at)
                until = min(until, self._unreceived.due_s)
                await loop.run_in_executor(waiter, node.ready, max(0, until - time.monotonic()))
        if self._draining is not None:
            await self._draining
        await loop.create_future()

    def _check(self, node: DdsNode, incoming: Incoming, *, is_stopping: bool) -> None:
        """Count what is missing, and follow the network."""
        now_s = time.monotonic()
        node.presence.refresh()
        self._unreceived.check(incoming.sources, now_s, is_stopping=is_stopping)
        incoming.check(now_s, math.inf if is_stopping else self._merge_s)
        self._rejoining.check()
        if self._silence.needs_rejoin(is_rejoining=self._rejoining.is_busy(node)):
            self._rejoining.renew()
        self._silence.check(
            self._rejoining.linked,
            is_rejoining=self._rejoining.is_busy(node),
            is_stopping=is_stopping,
        )

    def _pause_s(self, taken: int, inbound: Inbound, incoming: Incoming) -> float:
        """Return how long to wait after a round that has taken this many samples."""
        if taken >= _BUSY_SAMPLES:
            return 0
        can_wait = inbound.persistent and time.monotonic() > incoming.urgent_at + URGENT_S
        return min(RECORDING_BATCH_S if can_wait else BATCH_S, self._merge_s)

    def _drain(self, inbound: Inbound) -> asyncio.Task[None] | None:
        """Return the task that writes the backlog, if there is one. Raises that task's errors."""
        if (task := self._draining) is not None and task.done():
            self._draining = None
            task.result()
        if self._draining is None and inbound.backlog:
            self._draining = asyncio.create_task(inbound.drain())
        return self._draining

    def _discover(self, node: DdsNode, incoming: Incoming, outgoing: DdsOutgoing) -> None:
        """Follow the domain's changes. The bridge is not ready before it has found a peer."""
        slice_s = math.inf if self._stopping else SLICE_S
        incoming.discover(time.monotonic() + slice_s)
        self._unreceived.expect_new()
        outgoing.discover(time.monotonic() + slice_s)
        node.request_heartbeats()
        has_peers = bool(node.peers)
        has_topics = incoming.has_found or outgoing.has_found
        have_vanished = not has_peers and self._silence.vanished_at_s > self._peers_seen_s - CHECK_S
        if (has_peers and has_topics) or time.monotonic() >= self._discovered_at:
            if report_peers(
                self.report,
                self._domain_id,
                self._silence.last_seen_s if have_vanished else self._peers_seen_s,
                has_peers=has_peers,
                has_topics=has_topics,
                have_vanished=have_vanished,
            ):
                self._peers_seen_s = time.monotonic()
            self.report.set_connected("dds", True)

    def _take(self, node: DdsNode, incoming: Incoming, outgoing: DdsOutgoing) -> int:
        node.receiver.yield_if_busy()
        ready = node.ready(0)
        if not node.discovery.isdisjoint(ready):
            incoming.urgent_at = time.monotonic()
            self._discover(node, incoming, outgoing)
        return incoming.take_ready(ready, time.monotonic())

    async def stop_input(self) -> None:
        """Write the samples that are in flight, and those that the readers and the merge hold."""
        if self._draining is not None and self._incoming is not None and self._incoming.can_pause:
            await asyncio.wait([self._draining])
        self._quiet_at = time.monotonic() + QUIET_S
        end = time.monotonic() + CATCH_UP_S
        while self.topics_in and (left_s := min(self._quiet_at, end) - time.monotonic()) > 0:
            await asyncio.sleep(left_s)
        if self._incoming is not None:  # the next check counts what has arrived now, and expires
            self._incoming.check(time.monotonic(), math.inf)
            await asyncio.sleep(_POLL_S)
        self._stopping = True
        if self._incoming is not None and self._outgoing is not None:
            if self._node.successor is not None:  # it may hold samples
                with contextlib.suppress(OSError):
                    self._finish_rejoin(self._node, self._incoming, self._outgoing)
            self._take(self._node, self._incoming, self._outgoing)
            self._check(self._node, self._incoming, is_stopping=True)
            self._incoming.release(math.inf)

    async def send(self, sample: Sample) -> None:
        """See `Adapter.send`."""
        outgoing = self._outgoing
        assert outgoing is not None, "`run` is started first"
        bridged = TIMESTAMP in sample.headers and sample.source not in outgoing.bridges
        if (self._from_log or bridged) and not self._holding.done():
            if not self._from_log and len(self._held) < HELD_SAMPLES_MAX:
                self._held.append(sample)
                return
            await asyncio.wait([self._holding])
        if self._from_log and bridged and (event := self._withheld(sample)):
            self.report.events["out", event] += 1
        else:
            await outgoing.send(sample)

    async def _send_held(self, outgoing: DdsOutgoing) -> None:
        """Send other bridges' samples once discovery has shown which bridges are in this domain."""
        await asyncio.sleep(DISCOVERY_S)
        while self._held:
            await outgoing.send(self._held[0])
            self._held.popleft()

    def _withheld(self, sample: Sample) -> str:
        """Return why a record that a DDS bridge has logged must not be sent to this domain.

        The result is "" if the record is from another domain.
        """
        via = [each for each in sample.headers.get(VIA, b"").split() if each.startswith(SCHEME)]
        if via:
            return "looped" if any(each in self._origins for each in via) else ""
        # Release 0.3.0 logged no origins.
        # If its bridge were in this domain, discovery would have found that bridge's reader.
        if sample.stamp >= self._joined_ns and sample.source in self._member.members:
            return ""
        self.report.warn(
            f"not sending records of {sample.topic!r} that do not name their DDS domain: "
            "they may be from this one"
        )
        return "unknown_origin"

    async def flush(self) -> None:
        """See `Adapter.flush`."""
        while self.unacknowledged:
            await asyncio.sleep(_POLL_S)

    async def try_flush(self) -> bool:
        """See `Adapter.try_flush`."""
        return self._outgoing is not None and await self._outgoing.try_flush()

    @property
    def unacknowledged(self) -> int:
        """An estimate of the unacknowledged samples. DDS reveals only which writers have any."""
        sent = self._unacknowledged if self._outgoing is None else self._outgoing.unacknowledged
        return len(self._held) + sent
