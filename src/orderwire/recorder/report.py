"""A bridge's state, from which its warnings, /readyz, metrics and status records all derive.

Every stall, problem, gap and uncounted drop makes its time unknown in the status records. A caller
must state it if the bridge keeps receiving, so that a new cause cannot be silent by omission.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Iterator
from typing import Literal, NamedTuple, TypeAlias

from orderwire.base import NS_PER_S
from orderwire.net.clock import GroupClock
from orderwire.net.monitoring.families import Family, by, counter, gauge
from orderwire.recorder.recording import BridgeRecording

_LOG = logging.getLogger(__name__)

Direction: TypeAlias = Literal["in", "out"]
WARNINGS_MAX = 1_024
"""Distinct warnings that are logged. The counters continue after that."""
STALL_S = 3.0
"""A longer wait is logged and fails /readyz."""
WATCH_S = 0.25
"""Interval of the checks for stalls and failed appends."""
PAUSE_S = 5.0
"""A process that has not run for this long, as after a suspend, was unable to receive."""
_PAUSE_CHECK_S = 1.0
_REFUSALS = ("denied", "invalid", "not_logged", "too_large")


class _Problem(NamedTuple):
    """A reason for which /readyz fails."""

    text: str
    interruption: str | None
    """Its reason in the status records; `None` if the bridge still receives everything."""


class Report:
    """A bridge's counters and problems, which last for the process, across reconnections."""

    def __init__(self) -> None:
        self.events: Counter[tuple[Direction, str]] = Counter(
            {("in", "forwarded"): 0, ("out", "forwarded"): 0}
        )
        """Messages by direction and event, such as `forwarded`, `looped` or `late`."""
        self.dropped: Counter[tuple[Direction, str]] = Counter()
        """Messages that the bridge had received and could not pass on, by direction and reason."""
        self.recording = BridgeRecording()
        self.stores_first = False
        """Whether the bridge receives even while it is not connected to `orderwire`."""
        self._incompatible = 0
        """The number of QoS or type mismatches."""
        self._gaps = 0
        """The number of losses of unknown size."""
        self._stalls: Counter[str] = Counter()
        """By what is awaited, the number of callers that are stalled."""
        self._connected: dict[str, bool] = {"orderwire": False}
        self._connections: Counter[str] = Counter()
        """By side, how often it has connected."""
        self._warned: set[str] = set()
        self._problems: dict[str, _Problem] = {}
        """By name, the present reasons for which /readyz fails."""

    def warn(self, text: str) -> None:
        """Log a warning unless it has been logged before."""
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(text)
            last = "; further warnings are not logged" if len(self._warned) == WARNINGS_MAX else ""
            _LOG.warning("%s%s", text, last)

    def drop(
        self,
        direction: Direction,
        reason: str,
        text: str,
        count: int = 1,
        *,
        is_in_status: bool = False,
    ) -> None:
        """Count dropped messages and explain them once. `reason` becomes a metric label.

        `is_in_status`: the status records show these incoming messages in another way.
        """
        if count:
            self.dropped[direction, reason] += count
            self.warn(text)
            if direction == "in" and not is_in_status:
                self.recording.add("", reason, None, self.recording.stored_s)

    def lose(
        self,
        topic: str,
        reason: str,
        text: str,
        count: int = 1,
        since_s: float | None = None,
        *,
        is_lower_bound: bool = False,
    ) -> None:
        """Like `drop` for incoming messages, with their count in the status records.

        No later run may get the messages again. See `BridgeRecording.add`.
        """
        self.drop("in", reason, text, count, is_in_status=True)
        self.recording.add(topic, reason, count, since_s, is_lower_bound=is_lower_bound)

    def gap(
        self, text: str, reason: str | None = "gap", topic: str = "", since_s: float | None = None
    ) -> None:
        """Count and log a loss of an unknown number of messages.

        `reason` is `None` if they are not the input of this run.
        """
        self._gaps += 1
        _LOG.warning("%s", text)
        if reason is not None:
            self.recording.add(topic, reason, None, since_s)

    def miss(self, topic: str, reason: str, text: str, count: int | None, since_s: float) -> None:
        """Report messages that a publisher has sent, or may have sent, while it was not connected.

        No bridge can prevent that, so the exit status stays 0.
        """
        self.events["in", reason] += count or 1
        self.warn(text)
        self.recording.add(topic, reason, count, since_s)

    @property
    def has_loss(self) -> bool:
        """Whether the bridge must exit with status 1."""
        return bool(self.dropped.total() or self._gaps or self.events["in", "lost"])

    @contextlib.contextmanager
    def waiting(self, what: str, advice: str = "", *, receives: bool = False) -> Iterator[None]:
        """Report a stall if the block takes over `STALL_S`, until it ends.

        `receives`: meanwhile, the bridge still gets or counts every incoming message.
        """
        stalled = False
        began_s = time.monotonic()

        def stall() -> None:
            nonlocal stalled
            stalled = True
            self._stalls[what] += 1
            if self._stalls[what] == 1:
                _LOG.warning("stalled for %g s: %s%s", STALL_S, what, advice and f"; {advice}")
                problem = _Problem(f"stalled: {what}", None if receives else "stalled")
                self._begin_problem(what, problem, began_s)

        timer = asyncio.get_running_loop().call_later(STALL_S, stall)
        try:
            yield
        finally:
            timer.cancel()
            self._stalls[what] -= stalled
            if stalled and not self._stalls[what]:
                self._end_problem(what)
        if stalled and not self._stalls[what]:
            _LOG.info("stall ended: %s", what)

    async def watch_pauses(self) -> None:
        """Report the times in which the event loop did not run, until cancelled."""
        uptime_ns = GroupClock().monotonic_ns  # unlike `time.monotonic`, it counts a suspend
        while True:
            before_ns = uptime_ns()
            await asyncio.sleep(_PAUSE_CHECK_S)
            if (paused_s := (uptime_ns() - before_ns) / NS_PER_S) > PAUSE_S + _PAUSE_CHECK_S:
                text = f"the bridge did not run for {paused_s:.0f} s, and may have missed messages"
                self.set_problem("paused", text, since_s=time.monotonic() - paused_s)
                self.set_problem("paused", None)

    def mismatch(self, text: str) -> None:
        """Count and log an incompatible QoS or type, once."""
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._incompatible += 1
            self.warn(text)

    def set_connected(self, side: str, connected: bool, since_s: float | None = None) -> None:
        """Record the state of `orderwire` or of the other system, and when a connection failed."""
        self._connections[side] += connected and not self._connected.get(side)
        self._connected[side] = connected
        if side == "orderwire":
            return
        if connected:
            self.recording.connected()
        else:
            self.recording.disconnected(since_s or time.monotonic())

    def set_problem(
        self, name: str, text: str | None, *, receives: bool = False, since_s: float | None = None
    ) -> None:
        """Log a warning and fail /readyz with `text`, until this is called with `None`.

        Unless the bridge still `receives`, `name` is the reason of an interruption since then.
        """
        if text is None:
            self._end_problem(name)
            return
        if name not in self._problems or self._problems[name].text != text:
            _LOG.warning("%s", text)
        problem = _Problem(text, None if receives else name)
        self._begin_problem(name, problem, since_s or time.monotonic())

    def _begin_problem(self, name: str, problem: _Problem, since_s: float) -> None:
        if not problem.interruption:  # it may replace one that has interrupted the recording
            self._end_problem(name)
        self._problems[name] = problem
        if problem.interruption:
            self.recording.interrupt(problem.interruption, since_s)

    def _end_problem(self, name: str) -> None:
        problem = self._problems.pop(name, None)
        if problem and problem.interruption and problem.interruption not in self._interruptions():
            self.recording.resume(problem.interruption)

    def _interruptions(self) -> set[str]:
        return {each.interruption for each in self._problems.values() if each.interruption}

    def unready(self) -> list[str]:
        """Return the reasons for which /readyz fails."""
        down = [f"not connected to {side}" for side, up in self._connected.items() if not up]
        problems = [each.text for each in self._problems.values()]
        return [*down, *problems, *self._total_refusal()]

    def _total_refusal(self) -> list[str]:
        """Return a reason for /readyz if every incoming message so far was refused.

        A message that the log refuses also counts as forwarded, to live readers.
        """
        reasons = [why for why in _REFUSALS if self.dropped["in", why]]
        accepted = self.events["in", "forwarded"] + self.events["in", "kept"]
        if reasons and accepted == self.dropped["in", "not_logged"]:
            return [f"every incoming message so far was dropped: {', '.join(reasons)}"]
        return []

    def drops_by_reason(self) -> dict[str, int]:
        """Return the drops for the console, except those that the participant counts itself."""
        return {f"{why} ({way})": n for (way, why), n in self.dropped.items() if why != "missed"}

    def summary(self) -> str:
        """Describe the totals in one line."""
        parts = [f"{count} {event} {way}" for (way, event), count in self.events.items()]
        parts += [f"{count} dropped {way} ({why})" for (way, why), count in self.dropped.items()]
        if self._gaps:
            parts.append(f"{self._gaps} gaps of unknown size")
        return ", ".join(parts)

    def families(self) -> list[Family]:
        """Return the metrics."""
        events = [({"direction": way, "event": name}, n) for (way, name), n in self.events.items()]
        drops = [({"direction": way, "reason": why}, n) for (way, why), n in self.dropped.items()]
        needed = self._connected | {"orderwire": True} if self.stores_first else self._connected
        is_receiving = all(needed.values()) and not self._interruptions()
        return [
            gauge("bridge_receiving", "Whether it is able to receive.", is_receiving),
            counter("bridge_messages", "Messages by direction and event.", events),
            counter("bridge_dropped_messages", "Messages that were not passed on.", drops),
            counter("bridge_gaps", "Losses of an unknown number of messages.", self._gaps),
            counter("bridge_incompatible", "QoS or type mismatches found.", self._incompatible),
            counter("bridge_connections", "Connections made.", by("side", self._connections)),
            gauge("bridge_connected", "Whether a side is connected.", by("side", self._connected)),
        ]
