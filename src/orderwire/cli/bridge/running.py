"""The life cycle that all bridges share."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable

import click
import msgspec

from orderwire._compiled import VARIABLE as INTERPRETED_VARIABLE
from orderwire._compiled import why_interpreted
from orderwire.aio.monitoring.families import Family, Source, by, gauge
from orderwire.aio.net.deployment import address_from_environment
from orderwire.aio.net.renewal import Watched
from orderwire.bridges.adapter import Adapter
from orderwire.bridges.black_box import BlackBox, Triggers, TriggerState
from orderwire.bridges.host import is_shutting_down
from orderwire.bridges.inbound import Inbound, shared_pattern
from orderwire.bridges.outbound import Outbound, send_log
from orderwire.bridges.report import Report
from orderwire.cli.bridge.flow import DURABILITIES
from orderwire.cli.bridge.flow import PREFIX_BYTES_MAX as PREFIX_BYTES_MAX
from orderwire.cli.bridge.flow import Flow as Flow
from orderwire.cli.bridge.flow import carries_topics as carries_topics
from orderwire.cli.bridge.naming import default_name
from orderwire.cli.bridge.spooling import source_options, with_default_spool
from orderwire.cli.bridge.supervision import run_supervised
from orderwire.cli.options.joining import Joining, tell_drop
from orderwire.cli.options.protection import credentials
from orderwire.cli.output import EXIT_FAILED, EXIT_GOOD, log_to_stderr, progress
from orderwire.cli.pubsub import joined, subscribe
from orderwire.cli.running import first_of
from orderwire.kernel import (
    MembershipLostError,
    MessagesDroppedError,
    PersistenceError,
)
from orderwire.kernel.backoff import Backoff
from orderwire.kernel.extras import optional_imports
from orderwire.kernel.names import overlap
from orderwire.participant import Dropped, Fifo, Participant, Reader, Sample, SelectiveTotal
from orderwire.participant.metrics import participant_families, spool_families
from orderwire.persistence.durability import Persistent, Position, TransientLocal
from orderwire.recorder.status.run import BridgeRole

_LOG = logging.getLogger(__name__)

STOP_S = 10.0
"""How long a stopping bridge waits for acknowledgements."""
REJOIN_MIN_S, REJOIN_MAX_S = 0.5, 10.0
_NOT_MISSED = ("unclaimed", "unsent", "unconfirmed")
"""Reasons of `Dropped` that follow from a reader leaving."""
_REJOINED = MembershipLostError, PersistenceError, TimeoutError, ConnectionError


def run_bridge(joining: Joining, flow: Flow, create: Callable[[], Adapter]) -> None:
    """Run the adapter until Ctrl-C or SIGTERM, and exit with status 1 if any message was lost.

    `flow` must be the result of `Flow.with_kept_patterns` if it keeps topics.
    """
    if (flow.durability == "persistent" or flow.position) and not _has_log(joining):
        raise click.UsageError(
            "--durability persistent and --position need a log: give --brokers, or the --address "
            "that `orderwire up` prints"
        )
    if flow.kafka_topic and isinstance(joining.chosen_order(), SelectiveTotal):
        raise click.UsageError("--kafka-topic cannot be combined with a total order")
    log_to_stderr()
    logging.getLogger("orderwire.bridges").setLevel(logging.INFO)
    if flow.has_input:
        _report_interpreted()
    kind = str(click.get_current_context().command.name)
    name = _participant_name(kind, joining, flow)
    if flow.durability == "persistent" and not (flow.no_spool or joining.spool):
        patterns = *flow.patterns_in, *flow.keeping.keep
        joining = with_default_spool(joining, [flow.prefix + each for each in patterns])
    if flow.keeping.needs_spool and joining.spool is None:
        raise click.UsageError("--keep and --upload-kbit need a spool: give --spool DIR")

    async def work(stop: asyncio.Event) -> int:
        with optional_imports():
            adapter = create()
            named = msgspec.structs.replace(joining, me=name)
            bridge = _Bridge(kind, named, flow, adapter, stop)
            _report_risks(bridge.report, joining, flow)
            _warn_of_download(adapter, flow)
            monitor = None
            if joining.http is not None:
                from orderwire.aio.monitoring.monitor import Monitor

                monitor = Monitor(joining.http, bridge.certificates)
                monitor.attach(Source(bridge.metrics, unready=bridge.unready))
                progress(f"serving metrics on http://{monitor.address}/metrics")
        try:
            await bridge.run()
        finally:
            if monitor is not None:
                await asyncio.to_thread(monitor.close)
        progress(f"stopped: {bridge.report.summary()}")
        return EXIT_FAILED if bridge.report.has_loss else EXIT_GOOD

    run_supervised(work)


def _report_interpreted() -> None:
    """Repeat the build's warning, which pip hides, unless the user has chosen interpreted code."""
    reason = why_interpreted()
    if reason is not None and INTERPRETED_VARIABLE not in reason:
        progress(f"note: this bridge runs interpreted and needs more CPU: {reason}")


def _participant_name(kind: str, joining: Joining, flow: Flow) -> str | None:
    if joining.me or joining.members:
        return joining.me
    patterns = sorted(flow.patterns_in), sorted(flow.patterns_out)
    job = str(joining.spool) if joining.spool else patterns
    options = kind, source_options(), flow.prefix, job
    name = click.get_current_context().with_resource(default_name(options))
    secured = credentials(joining.tls_cert, joining.tls_key, joining.tls_ca, wait=True)
    return secured.identity.qualify(name) if secured else name


def _has_log(joining: Joining) -> bool:
    return bool(joining.brokers or joining.address or address_from_environment())


def _report_risks(report: Report, joining: Joining, flow: Flow) -> None:
    """Fail /readyz if the bridge keeps less than its options suggest, unless they accept that."""
    if not flow.has_input or not _has_log(joining):
        return
    if flow.durability is None:
        report.set_problem(
            "log",
            "the --in topics are not logged: give --durability persistent to record them, or "
            "--durability source to deliver them only to live readers",
            receives=True,
        )
    elif flow.durability != "persistent":
        if joining.brokers and not flow.position:
            report.warn(
                "nothing is logged: --brokers has no effect without --durability persistent"
            )
    elif joining.spool is None and not flow.no_spool:
        report.set_problem(
            "spool",
            "the default spool is unusable, so an outage of the log can lose messages: give "
            "--spool DIR, or --no-spool to accept this",
            receives=True,
        )


def _warn_of_download(adapter: Adapter, flow: Flow) -> None:
    """A reader of the log fetches every shared Kafka topic that may have one of its topics."""
    if not (flow.kafka_topic and flow.position):
        return
    pairs = itertools.product(adapter.topics_in.patterns, adapter.topics_out.patterns)
    for incoming, outgoing in pairs:
        if overlap(shared_pattern(incoming), outgoing):
            adapter.report.warn(
                f"--out {outgoing!r} overlaps --in {incoming!r}, so --position downloads all of "
                f"Kafka topic {flow.kafka_topic!r}, including other bridges' records; give each "
                "bridge its own --kafka-topic, or --in patterns that exclude the --out topics"
            )
            return


class _Bridge:
    """Joins again whenever the participant loses its membership or cannot read the log."""

    def __init__(
        self, kind: str, joining: Joining, flow: Flow, adapter: Adapter, stop: asyncio.Event
    ) -> None:
        self._joining = msgspec.structs.replace(joining, http=None)
        prefix = flow.prefix and f"{flow.prefix}/"
        patterns = tuple(sorted(prefix + each for each in adapter.topics_in.patterns))
        keeping = flow.keeping
        self._role = BridgeRole(
            kind,
            flow.prefix,
            patterns,
            flow.kafka_topic or "",
            kept=tuple(prefix + each for each in keeping.keep),
            ring_bytes=keeping.ring_bytes,
            upload_bytes_per_s=keeping.upload_kbit and keeping.upload_kbit * 1_000 / 8,
        )
        triggers = tuple(prefix + each for each in keeping.upload_on)
        conditions = tuple(each._replace(topic=prefix + each.topic) for each in keeping.upload_when)
        self._triggers = Triggers(triggers, *keeping.window_ns, conditions)
        self._trigger_state = TriggerState(self._triggers, adapter.report)
        self._flow, self._adapter, self._stop = flow, adapter, stop
        self.report = adapter.report
        self._order = joining.chosen_order()
        self._outbound = Outbound(adapter, flow.prefix)
        self._inbound: Inbound | None = None
        self._readers: list[Reader] = []
        self._has_joined = self._has_recorded = False

    def unready(self) -> list[str]:
        problems = self._inbound.participant.unready() if self._inbound else []
        return [*self.report.unready(), *problems]

    def certificates(self) -> list[Watched]:
        inbound = self._inbound
        return inbound.participant._brokers.certificates if inbound else []

    def metrics(self) -> list[Family]:
        inbound = self._inbound
        pending = {"in": inbound.pending if inbound else 0, "out": self._outbound.pending}
        pending["out"] += self._adapter.unacknowledged
        member = inbound and inbound.participant
        return [
            *(
                participant_families(member.name, member.counters, self._readers, {})
                if member
                else ()
            ),
            *spool_families(member.spool if member else None),
            *self.report.families(),
            gauge("bridge_pending_messages", "Messages that wait.", by("direction", pending)),
            gauge(
                "bridge_unstored_messages",
                "Incoming messages that a kill would lose or repeat.",
                inbound.unstored if inbound else 0,
            ),
            gauge("bridge_topics", "Incoming topics.", inbound.topics if inbound else 0),
        ]

    async def run(self) -> None:
        with contextlib.closing(self._adapter):
            await self._keep_joining()
        if not self._flow.position:  # otherwise the next run reads them again
            unsent = self._outbound.pending + self._adapter.unacknowledged
            self.report.drop("out", "stopped", f"{unsent} samples were not acknowledged", unsent)

    async def _keep_joining(self) -> None:
        loop, backoff = asyncio.get_running_loop(), Backoff(REJOIN_MIN_S, REJOIN_MAX_S)
        while not self._stop.is_set():
            began, serving = loop.time(), False
            try:
                member = self._joining.participant(on_drop=self._count_missed)
                if self._flow.durability == "persistent":
                    member.declare_bridge(self._role)
                async with joined(member, self._stop) as participant:
                    self._has_joined = serving = True
                    inbound = self._create_inbound(participant)
                    try:
                        await self._serve(inbound)
                    except _REJOINED as error:  # caught here, so that closing raises its own
                        self._log_error(error)
                inbound.complete = not inbound.pending
                if inbound.complete:
                    self.report.recording.hand_over()
            except InterruptedError:
                pass
            except _REJOINED as error:
                self._log_error(error)
            except OSError as error:
                if serving or not self._has_joined:  # the adapter's, or a wrong option
                    raise
                _LOG.error("%s; joining again", error)
            if loop.time() - began > REJOIN_MAX_S:
                backoff.reset()
            await first_of(asyncio.sleep(backoff.next()), self._stop.wait())

    def _log_error(self, error: Exception) -> None:
        _LOG.error("%s%s", error, "" if self._stop.is_set() else "; joining again")
        if isinstance(error, PersistenceError):
            text = "some messages did not reach the log"
            self.report.drop("in", "not_logged", text, error.unacknowledged, is_in_status=True)
            if "recreated" in str(error) and self._flow.position:
                text = "--position may have skipped samples of a recreated Kafka topic"
                self.report.gap(text, reason=None)

    def _count_missed(self, dropped: Dropped) -> None:
        """Count the samples of `--out` topics that did not reach the bridge."""
        tell_drop(dropped)
        if self._flow.position:  # the log supplies all others
            missed = dropped.reason == "lost" and dropped.pattern is not None
        else:
            missed = dropped.reason not in _NOT_MISSED
        if missed:
            text = "samples of the --out topics were lost before they reached the bridge"
            self.report.drop("out", "missed", text, dropped.count)

    def _create_inbound(self, participant: Participant) -> Inbound:
        durability = DURABILITIES.get(self._flow.durability or "")
        if isinstance(durability, Persistent):
            durability = self._flow.persistent()
            run = participant.start_status()
            self.report.recording.begin(run, self._flow.prefix)
            if (spool := participant.spool) is not None:
                self.report.recording.take_over(spool.directory, self._adapter.topics_in.patterns)
            run.continuity = msgspec.structs.replace(run.continuity, rejoined=self._has_recorded)
            self._has_recorded = True
        order, prefix, patterns = (
            self._order or Fifo(),
            self._flow.prefix,
            self._adapter.topics_in.patterns,
        )
        black_box = None
        if self._role.kept:
            black_box = BlackBox(participant, self._triggers, self.report, self._trigger_state)
        return Inbound(
            participant,
            order,
            durability,
            self.report,
            prefix=prefix,
            patterns=patterns,
            black_box=black_box,
        )

    async def _serve(self, inbound: Inbound) -> None:
        participant = inbound.participant
        participant._reporter.more_drops = self.report.drops_by_reason
        await participant.connect_to_all()
        logs = self._subscribe(participant)
        self._inbound = inbound
        self.report.set_connected("orderwire", True)
        try:
            await first_of(
                self._adapter.run(inbound),
                self._outbound.run(),
                self._outbound.watch(),
                inbound.keep_flushing(),
                self.report.watch_pauses(),
                participant.lost(),
                self._run_until_finished(inbound, logs),
            )
        finally:
            self._inbound = None
            self.report.set_connected("orderwire", False)
            self.report.recording.end()
            inbound.drop_pending()

    def _subscribe(self, participant: Participant) -> list[Reader]:
        """Return the readers of the log. The others fill the outbound queue."""
        prefix, position = self._flow.prefix and f"{self._flow.prefix}/", self._flow.position
        patterns = [prefix + each for each in self._adapter.topics_out.patterns]
        if position:
            self._readers = [
                participant.reader(
                    pattern,
                    own=False,
                    start=Position(f"{position}:{pattern}" if index else position),
                )
                for index, pattern in enumerate(patterns)
            ]
            return self._readers
        topics = self._adapter.topics_out

        def put_unless_excluded(sample: Sample) -> Awaitable[None] | None:
            if topics.excludes(sample.topic.removeprefix(prefix)):
                return None
            return self._outbound.put(sample)

        put = put_unless_excluded if topics.excluded else self._outbound.put
        history, hold = TransientLocal(), self._adapter.holds_writers
        self._readers = subscribe(
            participant, patterns, None, put, own=False, durability=history, hold=hold
        )
        return []

    async def _run_until_finished(self, inbound: Inbound, logs: list[Reader]) -> None:
        """Send from the log until the stop, then pass on what the bridge holds."""

        async def carry_in() -> None:
            await self._stop.wait()
            self.report.recording.end()
            await self._adapter.stop_input()
            await inbound.flush()
            if inbound.participant.spool is not None:
                return  # closing uploads what it can, stores the rest and reports any loss
            try:
                await inbound.participant.flush()
            except PersistenceError:
                pass  # `inbound` has counted these refusals
            except MessagesDroppedError as error:
                if not inbound.persistent:
                    self.report.drop("in", "slow_reader", str(error), sum(error.counts.values()))

        async def record_shutdown() -> None:
            await self._stop.wait()
            if inbound.persistent:
                self.report.recording.set_at_shutdown(await asyncio.to_thread(is_shutting_down))

        async def flush_outbound() -> None:
            await self._stop.wait()
            for reader in [] if logs else self._readers:
                reader.close()
                await reader.stopped()
            await self._outbound.flush()

        async def finish() -> None:
            stamp = inbound.participant._clocks.group_stamp
            senders = [
                send_log(reader, logs[:index], self._adapter, self._stop, self._flow.prefix, stamp)
                for index, reader in enumerate(logs)
            ]
            tasks = [
                *map(
                    asyncio.ensure_future,
                    [carry_in(), flush_outbound(), record_shutdown(), *senders],
                )
            ]
            try:
                await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()

        async def time_out() -> None:
            await self._stop.wait()
            await asyncio.sleep(STOP_S)
            _LOG.warning("stopping without all acknowledgements after %g s", STOP_S)

        await first_of(finish(), time_out())
