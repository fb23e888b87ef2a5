"""What a bridge counts, logs and exports as metrics."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Iterator
from typing import Literal, TypeAlias

from orderwire.aio.monitoring.families import Family, by, counter, gauge
from orderwire.bridges.recording import Recording

_LOG = logging.getLogger(__name__)

Direction: TypeAlias = Literal["in", "out"]
WARNINGS_MAX = 1_024
"""Distinct warnings that are logged. The counters continue after that."""
STALL_S = 3.0
"""A longer wait is logged and fails /readyz."""
WATCH_S = 0.25
"""Interval of the checks for stalls and failed appends."""
_REFUSALS = ("denied", "invalid", "not_logged", "too_large")


class Report:
    """Lives as long as the process, across reconnections."""

    def __init__(self) -> None:
        self.events: Counter[tuple[Direction, str]] = Counter(
            {("in", "forwarded"): 0, ("out", "forwarded"): 0}
        )
        """Messages by direction and event, such as `forwarded`, `looped` or `late`."""
        self.dropped: Counter[tuple[Direction, str]] = Counter()
        """Messages that the bridge had received and could not pass on, by direction and reason."""
        self.recording = Recording()
        self._incompatible = self._gaps = 0
        self._stalls: Counter[str] = Counter()
        self._connected: dict[str, bool] = {"orderwire": False}
        self._connections: Counter[str] = Counter()
        self._warned: set[str] = set()
        self._problems: dict[str, str] = {}

    def warn(self, text: str) -> None:
        """Log a warning unless it has been logged before."""
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(text)
            last = "; further warnings are not logged" if len(self._warned) == WARNINGS_MAX else ""
            _LOG.warning("%s%s", text, last)

    def drop(self, direction: Direction, reason: str, text: str, count: int = 1) -> None:
        """Count dropped messages and explain them once. `reason` becomes a metric label."""
        if count:
            self.dropped[direction, reason] += count
            self.warn(text)

    def lose(
        self, topic: str, reason: str, text: str, count: int = 1, since_s: float | None = None
    ) -> None:
        """Like `drop` for incoming messages, and also report them in the status records.

        The count must be exact, and no later run may get the messages again. See `Recording.add`.
        """
        self.drop("in", reason, text, count)
        self.recording.add(topic, reason, count, since_s)

    def gap(self, text: str) -> None:
        """Count and log a loss of an unknown number of messages."""
        self._gaps += 1
        _LOG.warning("%s", text)

    @property
    def has_loss(self) -> bool:
        """Whether the bridge must exit with status 1."""
        return bool(self.dropped.total() or self._gaps or self.events["in", "lost"])

    @contextlib.contextmanager
    def waiting(self, what: str, advice: str = "") -> Iterator[None]:
        """Report a stall if the block takes over `STALL_S`, until it ends."""
        stalled = False

        def stall() -> None:
            nonlocal stalled
            stalled = True
            self._stalls[what] += 1
            if self._stalls[what] == 1:
                _LOG.warning("stalled for %g s: %s%s", STALL_S, what, advice and f"; {advice}")

        timer = asyncio.get_running_loop().call_later(STALL_S, stall)
        try:
            yield
        finally:
            timer.cancel()
            self._stalls[what] -= stalled
        if stalled and not self._stalls[what]:
            _LOG.info("stall ended: %s", what)

    def mismatch(self, text: str) -> None:
        """Count and log an incompatible QoS or type, once."""
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._incompatible += 1
            self.warn(text)

    def set_connected(self, side: str, connected: bool) -> None:
        """Record the state of `orderwire` or of the other system."""
        self._connections[side] += connected and not self._connected.get(side)
        self._connected[side] = connected

    def set_problem(self, name: str, text: str | None) -> None:
        """Log a warning and fail /readyz with `text`, until this is called with `None`."""
        if text is None:
            self._problems.pop(name, None)
        elif self._problems.get(name) != text:
            self._problems[name] = text
            _LOG.warning("%s", text)

    def unready(self) -> list[str]:
        """Return the reasons for which /readyz fails."""
        down = [f"not connected to {side}" for side, up in self._connected.items() if not up]
        stalled = [f"stalled: {what}" for what in +self._stalls]
        return [*down, *stalled, *self._problems.values(), *self._total_refusal()]

    def _total_refusal(self) -> list[str]:
        """A message that the log refuses also counts as forwarded, to live readers."""
        reasons = [why for why in _REFUSALS if self.dropped["in", why]]
        if reasons and self.events["in", "forwarded"] == self.dropped["in", "not_logged"]:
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
        return [
            counter("bridge_messages", "Messages by direction and event.", events),
            counter("bridge_dropped_messages", "Messages that were not passed on.", drops),
            counter("bridge_gaps", "Losses of an unknown number of messages.", self._gaps),
            counter("bridge_incompatible", "QoS or type mismatches found.", self._incompatible),
            counter("bridge_connections", "Connections made.", by("side", self._connections)),
            gauge("bridge_connected", "Whether a side is connected.", by("side", self._connected)),
        ]
