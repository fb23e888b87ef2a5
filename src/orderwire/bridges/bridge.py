"""The life cycle that all bridges share."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

import msgspec

from orderwire.aio.monitoring.families import Family, by, gauge
from orderwire.aio.net.renewal import Watched
from orderwire.aio.waiting import first_of
from orderwire.bridges.adapter import Adapter
from orderwire.bridges.black_box import BlackBox, Triggers, TriggerState
from orderwire.bridges.host import is_shutting_down
from orderwire.bridges.inbound import Inbound
from orderwire.bridges.outbound import Outbound, send_log
from orderwire.kernel import (
    MembershipLostError,
    MessagesDroppedError,
    PersistenceError,
)
from orderwire.kernel.backoff import Backoff
from orderwire.kernel.errors import TopicRecreatedError
from orderwire.participant import Dropped, Order, Participant, Reader, Sample
from orderwire.participant.metrics import participant_families, spool_families
from orderwire.participant.subscriber.commands import opened, subscribe
from orderwire.persistence.durability import Durability, Persistent, Position, TransientLocal
from orderwire.recorder.status.run import BridgeRole

_LOG = logging.getLogger(__name__)

STOP_S = 10.0
"""How long a stopping bridge waits for acknowledgements."""
REJOIN_MIN_S, REJOIN_MAX_S = 0.5, 10.0
_NOT_MISSED = ("unclaimed", "unsent", "unconfirmed")
"""Reasons of `Dropped` that follow from a reader leaving."""
_REJOINED = MembershipLostError, PersistenceError, TimeoutError, ConnectionError


class BridgeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What a bridge needs besides its adapter."""

    role: BridgeRole
    triggers: Triggers
    order: Order
    durability: Durability | None
    """That of the incoming topics, or `None` to follow the other system."""
    prefix: str
    position: str | None
    """If set, the outgoing topics are read from the log, from the position with this name."""
    create_participant: Callable[..., Participant]
    """Takes `on_drop=`, and returns a participant that is not open yet."""
    on_drop: Callable[[Dropped], None]


class Bridge:
    """Joins again whenever the participant loses its membership or cannot read the log."""

    def __init__(self, settings: BridgeSettings, adapter: Adapter, stop: asyncio.Event) -> None:
        self._settings, self._adapter, self._stop = settings, adapter, stop
        self._trigger_state = TriggerState(settings.triggers, adapter.report)
        self.report = adapter.report
        self._outbound = Outbound(adapter, settings.prefix)
        self._inbound: Inbound | None = None
        self._readers: list[Reader] = []
        self._has_joined = self._has_recorded = False

    def unready(self) -> list[str]:
        """Return the reasons for which /readyz fails."""
        problems = self._inbound.participant.unready() if self._inbound else []
        return [*self.report.unready(), *problems]

    def certificates(self) -> list[Watched]:
        """Return the certificates of the connections to the log."""
        inbound = self._inbound
        return inbound.participant._brokers.certificates if inbound else []

    def metrics(self) -> list[Family]:
        """Return the metrics of the bridge, its participant and its spool."""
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
        """Carry messages until the stop. `report` then has the result."""
        with contextlib.closing(self._adapter):
            await self._keep_joining()
        if not self._settings.position:  # otherwise the next run reads them again
            unsent = self._outbound.pending + self._adapter.unacknowledged
            self.report.drop("out", "stopped", f"{unsent} samples were not acknowledged", unsent)

    async def _keep_joining(self) -> None:
        loop, backoff = asyncio.get_running_loop(), Backoff(REJOIN_MIN_S, REJOIN_MAX_S)
        while not self._stop.is_set():
            began, serving = loop.time(), False
            try:
                member = self._settings.create_participant(on_drop=self._count_missed)
                if isinstance(self._settings.durability, Persistent):
                    member.declare_bridge(self._settings.role)
                async with opened(member, self._stop) as participant:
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
            if isinstance(error, TopicRecreatedError):
                text = "--position may have skipped samples of a recreated Kafka topic"
                self.report.gap(text, reason=None)

    def _count_missed(self, dropped: Dropped) -> None:
        """Count the samples of `--out` topics that did not reach the bridge."""
        self._settings.on_drop(dropped)
        if self._settings.position:  # the log supplies all others
            missed = dropped.reason == "lost" and dropped.pattern is not None
        else:
            missed = dropped.reason not in _NOT_MISSED
        if missed:
            text = "samples of the --out topics were lost before they reached the bridge"
            self.report.drop("out", "missed", text, dropped.count)

    def _create_inbound(self, participant: Participant) -> Inbound:
        durability = self._settings.durability
        if isinstance(durability, Persistent):
            run = participant.start_status()
            self.report.recording.begin(run, self._settings.prefix)
            if (spool := participant.spool) is not None:
                self.report.recording.take_over(spool.directory, self._adapter.topics_in.patterns)
            run.continuity = msgspec.structs.replace(run.continuity, rejoined=self._has_recorded)
            self._has_recorded = True
        order, prefix, patterns = (
            self._settings.order,
            self._settings.prefix,
            self._adapter.topics_in.patterns,
        )
        black_box = None
        if self._settings.role.kept:
            black_box = BlackBox(
                participant, self._settings.triggers, self.report, self._trigger_state
            )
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
        prefix, position = (
            self._settings.prefix and f"{self._settings.prefix}/",
            self._settings.position,
        )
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
                send_log(
                    reader, logs[:index], self._adapter, self._stop, self._settings.prefix, stamp
                )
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
