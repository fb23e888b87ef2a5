"""The life cycle that all bridges share.

A recording bridge stores first: its input goes to a `Recorder`, while its membership and its output
fail and recover on their own. Any other bridge needs its participant for every message, so it
starts again as a whole when that fails. So does a recording bridge with a total order.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias

import msgspec

from orderwire.base import (
    MembershipLostError,
    MessagesDroppedError,
    PersistenceError,
)
from orderwire.messaging.metrics import participant_families, spool_families
from orderwire.messaging.store_first import Recorder
from orderwire.messaging.subscriber.commands import opened
from orderwire.net.monitoring.families import Family, by, gauge
from orderwire.net.renewal import Watched
from orderwire.net.waiting import all_of, first_of
from orderwire.participant import Dropped, Order, Participant, SelectiveTotal
from orderwire.recorder.adapter import Adapter
from orderwire.recorder.black_box import BlackBox, Triggers, TriggerState
from orderwire.recorder.host import is_shutting_down
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.membership import BridgeMembership, attempts
from orderwire.recorder.output import Output
from orderwire.recorder.stranded import watch_connections
from orderwire.records.durability import Durability, Persistent
from orderwire.spool.status.run import BridgeRole

_LOG = logging.getLogger(__name__)

STOP_S = 10.0
"""How long a stopping bridge waits for acknowledgements."""
_NOT_MISSED = ("unclaimed", "unsent", "unconfirmed")
"""Reasons of `Dropped` that follow from a reader leaving."""
_REJOINED = MembershipLostError, PersistenceError, TimeoutError, ConnectionError
_Work: TypeAlias = Coroutine[Any, Any, None]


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

    @property
    def stores_first(self) -> bool:
        """Whether the bridge records independently of live delivery."""
        is_total = isinstance(self.order, SelectiveTotal)
        return isinstance(self.durability, Persistent) and not is_total


class Bridge:
    """Carries messages between an adapter and Orderwire.

    Each attempt of `_keep_running` passes through these states:

    1. *Joining:* it opens the recorder or the participant. `_inbound` is `None`.
    2. *Serving:* the adapter and the output run. An error in `_REJOINED` ends the attempt, and the
       next one follows after a pause.
    3. *Stopping:* after `stop`, the input ends and is flushed, for at most `STOP_S`.

    An `OSError` ends the bridge, unless it occurs while joining again.
    """

    def __init__(self, settings: BridgeSettings, adapter: Adapter, stop: asyncio.Event) -> None:
        self._settings = settings
        self._adapter = adapter
        self._stop = stop
        self._trigger_state = TriggerState(settings.triggers, adapter.report)
        self.report = adapter.report
        self.report.stores_first = settings.stores_first
        self._output = Output(adapter, settings.prefix, settings.position, stop)
        self._inbound: Inbound | None = None
        self._has_joined = False
        """Whether any attempt has begun to serve."""
        self._is_serving = False
        """Whether the present attempt has."""
        self._has_stored_input = False
        """Whether the bridge has stopped with all its input confirmed by the disk or the log."""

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
        pending = {"in": inbound.pending if inbound else 0, "out": self._output.pending}
        member = inbound.participant if inbound else None
        live = member.participant if isinstance(member, Recorder) else member
        return [
            *(
                participant_families(live.name, live.counters, self._output.readers, {})
                if live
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
            await self._keep_running()
        if not self._settings.position:  # otherwise the next run reads them again
            unsent = self._output.pending
            self.report.drop("out", "stopped", f"{unsent} samples were not acknowledged", unsent)

    async def _keep_running(self) -> None:
        run = self._run_recorder if self._settings.stores_first else self._run_participant
        async for _ in attempts(self._stop):
            self._is_serving = False
            try:
                await run()
            except InterruptedError:
                pass
            except _REJOINED as error:
                self._log_error(error)
                if isinstance(error, PersistenceError) and self._has_stored_input:
                    self.report.recording.hand_over()  # closing repeats a loss that the status has
            except OSError as error:
                if self._is_serving or not self._has_joined:  # the adapter's, or a wrong option
                    raise
                self._log_error(error)

    async def _run_recorder(self) -> None:
        recorder = Recorder(self._create_participant(), self._settings.order)
        membership = BridgeMembership(recorder, self._create_participant, self.report)
        try:
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_callback(recorder.close)
                await membership.wait_started()
                await recorder.open()
                inbound = self._create_inbound(recorder)
                await self._serve(inbound, self._output.keep_serving(membership))
            self._hand_over(inbound)
        finally:
            await membership.leave()

    async def _run_participant(self) -> None:
        async with opened(self._create_participant(), self._stop) as participant:
            inbound = self._create_inbound(participant)
            await participant.connect_to_readers()
            self.report.set_connected("orderwire", True)
            try:
                await self._serve(inbound, self._output.serve(participant), participant.lost())
            finally:
                self.report.set_connected("orderwire", False)
        self._hand_over(inbound)

    def _create_participant(self) -> Participant:
        participant = self._settings.create_participant(on_drop=self._count_missed)
        if isinstance(self._settings.durability, Persistent):
            participant.declare_bridge(self._settings.role)
        return participant

    def _hand_over(self, inbound: Inbound) -> None:
        """Mark the run as complete, unless messages are still pending.

        Call this once the log or the spool has all that was written.
        """
        inbound.complete = not inbound.pending
        if inbound.complete:
            self.report.recording.hand_over()

    def _log_error(self, error: Exception) -> None:
        _LOG.error("%s%s", error, "" if self._stop.is_set() else "; joining again")
        if isinstance(error, PersistenceError):
            text = "some messages did not reach the log"
            self.report.drop("in", "not_logged", text, error.unacknowledged, is_in_status=True)

    def _count_missed(self, dropped: Dropped) -> None:
        """Count the samples of `--out` topics that did not reach the bridge."""
        if not (self._settings.stores_first and dropped.reason == "unsent"):  # logged less often
            self._settings.on_drop(dropped)
        if self._settings.position:  # the log supplies all others
            missed = dropped.reason == "lost" and dropped.pattern is not None
        else:
            missed = dropped.reason not in _NOT_MISSED
        if missed:
            text = "samples of the --out topics were lost before they reached the bridge"
            self.report.drop("out", "missed", text, dropped.count)

    def _create_inbound(self, participant: Participant | Recorder) -> Inbound:
        durability = self._settings.durability
        if isinstance(durability, Persistent):
            run = participant.start_status()
            self.report.recording.begin(run, self._settings.prefix)
            if (spool := participant.spool) is not None:
                self.report.recording.take_over(spool.directory, self._adapter.topics_in.patterns)
        black_box = None
        if self._settings.role.kept:
            black_box = BlackBox(
                participant, self._settings.triggers, self.report, self._trigger_state
            )
        return Inbound(
            participant,
            self._settings.order,
            durability,
            self.report,
            prefix=self._settings.prefix,
            patterns=self._adapter.topics_in.patterns,
            black_box=black_box,
        )

    async def _serve(self, inbound: Inbound, output: _Work, *watches: _Work) -> None:
        """Carry messages until the stop is complete, or any part fails."""
        self._has_joined = self._is_serving = True
        self._inbound = inbound
        try:
            await first_of(
                self._adapter.run(inbound),
                inbound.keep_flushing(),
                self.report.watch_pauses(),
                watch_connections(),
                *watches,
                all_of(output, self._finish_input(inbound), self._record_shutdown(inbound)),
                self._time_out_stop(),
            )
        except _REJOINED as error:  # caught here, so that closing raises its own
            self._log_error(error)
        finally:
            self._inbound = None
            self._has_stored_input = self._stop.is_set() and not inbound.unstored
            self.report.recording.end()
            inbound.drop_pending()

    async def _finish_input(self, inbound: Inbound) -> None:
        await self._stop.wait()
        self.report.recording.end()
        await self._adapter.stop_input()
        await inbound.flush()
        participant = inbound.participant
        if isinstance(participant, Recorder) or participant.spool is not None:
            return  # closing uploads what it can, stores the rest and reports any loss
        try:
            await participant.flush()
        except PersistenceError:
            pass  # `inbound` has counted these refusals
        except MessagesDroppedError as error:
            if not inbound.persistent:
                self.report.drop("in", "slow_reader", str(error), sum(error.counts.values()))

    async def _record_shutdown(self, inbound: Inbound) -> None:
        await self._stop.wait()
        if inbound.persistent:
            self.report.recording.set_at_shutdown(await asyncio.to_thread(is_shutting_down))

    async def _time_out_stop(self) -> None:
        await self._stop.wait()
        await asyncio.sleep(STOP_S)
        _LOG.warning("stopping without all acknowledgements after %g s", STOP_S)
