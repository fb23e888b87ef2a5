"""A persistent bridge's part of its status records: its drops, and when it could not receive.

`Report` is its only source of interruptions, so the status agrees with the log, /readyz and the
metrics. A run covers a time only once all input from before it is stored.

Arguments that end in `_s` are values of `time.monotonic()`.
"""

import math
import time
from pathlib import Path

from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.recorder.handover import Handover
from orderwire.records.status.records import AWAY, DISCONNECTED, Drop
from orderwire.spool.status.run import RunStatus

START_S = 10.0
"""A run that connects within this time starts then. A later connection ends an outage."""
_DELAY_S = 0.1


class BridgeRecording:
    """Reports a bridge's drops and interruptions to the status of its present run.

    It lasts as long as the process. With a total order, each participant is a run.

    | State | Meaning | Transitions |
    |---|---|---|
    | No run | `_run` is `None`, and nothing is reported. | `begin`: Starting |
    | Starting | The run covers no time. | `connected`: Receiving; after `START_S`: Interrupted |
    | Receiving | `stored_s` advances the run. | `disconnected`, `interrupt`: Interrupted |
    | Interrupted | `_outages` has an ongoing drop. | The end of the last outage: Receiving |
    | Ended | `ended_s` is set, and no outage begins. | `begin`: Starting |

    `end` leads to Ended from any state. `connected` ends the outages of a disconnection, and
    `resume` ends any other. A connection in the state Starting moves the run's start to that time.
    """

    def __init__(self) -> None:
        self.prefix = ""
        """Precedes the bridge's topics. It ends in a slash, unless it is empty."""
        self.delay_s = _DELAY_S
        """How long a message, or the fact of its loss, may take from the source to a writer."""
        self._run: RunStatus | None = None
        self._began_s = time.monotonic()
        """When the present run began."""
        self.unread_since_s = self._began_s
        """When the process started, or the previous run last stored its input."""
        self.ended_s: float | None = None
        """When the run stopped accepting input; `None` until then."""
        self.interrupted_s = -math.inf
        """When the latest interruption began."""
        self.is_resumable = True
        """False if the end of the run may have lost messages in flight."""
        self._disconnection_reason = DISCONNECTED
        """`AWAY` if the source is assumed to keep its messages during a disconnection."""
        self._assumptions: tuple[str, ...] = ()
        """The names from `assume`, which each later run states too."""
        self._handover: Handover | None = None
        """Links the run to the previous one; `None` without a spool."""
        self._outages: dict[str, Drop] = {}
        """The ongoing interruptions by reason."""
        self._has_connected = False
        """Whether the source has been connected at any time in this run."""
        self.stored_s = self._began_s
        """The messages that were written before this time are stored, or reported as dropped."""
        self.doubted_s = math.inf
        """Since when the source may have been out of reach, or infinity. The run covers no later
        time yet."""

    @property
    def run(self) -> RunStatus | None:
        """The status of the present run."""
        return self._run

    def begin(self, run: RunStatus, prefix: str) -> None:
        """Report to a new run's status. The source is not connected yet."""
        self._run = run
        self.prefix = prefix and f"{prefix}/"
        self.unread_since_s = self.stored_s
        self._began_s = time.monotonic()
        self.ended_s = None
        self._outages = {}
        self._has_connected = False
        run.accounted_ns = self._accounted_ns
        if self._assumptions:  # the first heartbeat may precede the adapter's start
            run.set_assumptions(self._assumptions)

    def take_over(self, spool: Path, selection: tuple[str, ...]) -> None:
        """Link the run to the previous one with this spool."""
        assert self._run is not None
        self._handover = Handover(self._run, spool, selection)

    def hand_over(self) -> None:
        """Record that the run has ended with all its input stored."""
        if self._handover is not None and self.is_resumable and not self._outages:
            self._handover.mark_resumable()

    @property
    def can_resume(self) -> bool:
        """Whether the source's evidence can show that the last stop has cost nothing."""
        return self._handover is not None and self._handover.can_resume and self.is_resumable

    def set_missed_nothing(self, is_shown: bool) -> None:
        """Record whether the last stop has cost no messages.

        The source must have shown that, or be trusted with it. False withdraws an earlier claim.
        """
        if (run := self._run) is not None:
            run.continuity = replace(run.continuity, missed_nothing=is_shown and self.can_resume)

    def assume(self, names: tuple[str, ...], *, source_keeps_messages: bool) -> None:
        """Record the run's assumptions, and whether they cover its further disconnections."""
        self._disconnection_reason = AWAY if source_keeps_messages else DISCONNECTED
        self._assumptions = names
        if self._run is not None:
            self._run.set_assumptions(names)

    def set_at_shutdown(self, at_shutdown: bool | None) -> None:
        """Record why the run stops; see `Continuity`."""
        if (run := self._run) is not None:
            run.continuity = replace(run.continuity, at_shutdown=at_shutdown)

    def set_missed_nothing_since_boot(self, is_shown: bool) -> None:
        """Record whether the publishers have shown that nothing was missed since the boot.

        This applies only to the first run after a boot.
        """
        if (run := self._run) is not None and run.continuity.since_boot_ms is not None:
            run.continuity = replace(run.continuity, missed_nothing_since_boot=is_shown)

    def had_started(self, time_s: float) -> bool:
        """Return whether a time lies within the run, and not in the downtime before it."""
        if self._run is None or not self._has_connected:
            return False
        return self._run_time_ns(time_s) >= self._run.started_ns

    @property
    def is_starting(self) -> bool:
        """Whether the run's start can still be postponed."""
        return time.monotonic() < self._began_s + START_S

    def end(self) -> None:
        """Record that the run accepts no further input."""
        if not self._has_connected:
            self.interrupt(DISCONNECTED, self._began_s)
        if self.ended_s is None:
            self.ended_s = time.monotonic()

    def add(
        self,
        topic: str,
        reason: str,
        count: int | None,
        since_s: float | None,
        *,
        is_lower_bound: bool = False,
    ) -> None:
        """Report messages that were lost since `since_s`, or just now if that is `None`.

        See `Drop` for the other arguments.
        """
        if self._run is not None and count != 0:
            now_ns = self._run.now_ns()
            since_s = time.monotonic() if since_s is None else since_s
            start_ns = min(self._run_time_ns(since_s - self.delay_s), now_ns)
            drop = Drop(topic, reason, start_ns, now_ns, count, is_lower_bound=is_lower_bound)
            self._run.drops.add(drop)

    def connected(self) -> None:
        """Record that the source's messages arrive from now on."""
        if self._run is not None and not (self._has_connected or DISCONNECTED in self._outages):
            self._run.started_ns = self._run.now_ns()
        self._has_connected = True
        self.resume(DISCONNECTED)
        self.resume(AWAY)

    def disconnected(self, since_s: float) -> None:
        """Record that the source's messages may not have arrived since `since_s`."""
        if self._has_connected:
            self.interrupt(self._disconnection_reason, since_s)

    def postpone_start(self, until_s: float | None = None) -> None:
        """Record that a starting run has missed uncounted messages until a time, by default now."""
        if (run := self._run) is not None and self.is_starting:
            until_ns = run.now_ns() if until_s is None else self._run_time_ns(until_s)
            run.started_ns = max(run.started_ns, until_ns)

    def interrupt(self, reason: str, since_s: float) -> None:
        """Record that the bridge has been unable to receive since `since_s`, until `resume`."""
        if self._run is not None and self.ended_s is None and reason not in self._outages:
            start_ns = self._run_time_ns(since_s)
            self.interrupted_s = since_s
            self._outages[reason] = Drop(
                topic="",
                reason=reason,
                start_ns=start_ns,
                end_ns=start_ns,
                count=None,
                ongoing=True,
            )
            self._run.drops.add(self._outages[reason])

    def resume(self, reason: str) -> None:
        """End an interruption, if there is one."""
        if self._run is not None and (outage := self._outages.pop(reason, None)):
            self._run.drops.add(replace(outage, end_ns=self._run.now_ns(), ongoing=False))

    def _accounted_ns(self) -> int:
        if not self._has_connected and DISCONNECTED not in self._outages:
            if not self.is_starting:
                self.interrupt(DISCONNECTED, self._began_s)
            return self._run_time_ns(self._began_s)
        if self.doubted_s < self.stored_s:
            return self._run_time_ns(self.doubted_s - self.delay_s)
        if self.ended_s is not None and self.stored_s >= self.ended_s:
            return self._run_time_ns(self.ended_s)
        return self._run_time_ns(self.stored_s - self.delay_s)

    def _run_time_ns(self, time_s: float) -> int:
        assert self._run is not None
        return self._run.now_ns() - round((time.monotonic() - time_s) * NS_PER_S)
