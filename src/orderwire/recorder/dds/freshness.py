"""Keeps a backlog of old commands from the robot, wherever it has built up.

A sample's age counts from its write in Orderwire, so it includes every queue on the way. State such
as a map stays valid however old it is. An old last value is therefore held for up to `SETTLE_S`,
and offered unless a newer one replaces it. Other old samples are dropped as `stale`, except that
history from before the bridge's start counts as `old`, which is no loss.
"""

import asyncio
from collections.abc import Callable

from orderwire.base import NS_PER_S
from orderwire.participant import Sample
from orderwire.recorder.adapter import FROM_LOG, is_last_value
from orderwire.recorder.report import Report

SETTLE_S = 0.2
"""How long an old last value waits for a newer one from the same backlog."""


class Freshness:
    """Drops old samples. Of a topic with last values, it passes on each key's newest."""

    def __init__(
        self,
        max_age_s: float,
        now_ns: Callable[[], int],
        report: Report,
        offer: Callable[[Sample], bool],
    ) -> None:
        """`offer` takes an old last value, and returns whether it has been sent as state."""
        self._max_age_ns = int(max_age_s * NS_PER_S)
        self._now_ns, self._report, self._offer = now_ns, report, offer
        self._started_ns = now_ns()
        self._held: dict[str, dict[bytes | None, Sample]] = {}
        """By topic and key, the newest last value that is too old. `_timer` releases them."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def held(self) -> int:
        """Number of last values that wait."""
        return sum(map(len, self._held.values()))

    def admit(self, sample: Sample) -> bool:
        """Return whether to send a sample now. Otherwise it is counted, or offered later."""
        held = self._held.get(sample.topic)
        if held and (replaced := held.pop(sample.key, None)):
            self._drop(replaced)
        if self._now_ns() - sample.stamp <= self._max_age_ns:
            if held:
                self._release(sample.topic)
            return True
        if is_last_value(sample):
            self._held.setdefault(sample.topic, {})[sample.key] = sample
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(SETTLE_S, self.release_all)
        else:
            self._drop(sample)
        return False

    def release_all(self) -> None:
        """Offer the last values that wait."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for topic in list(self._held):
            self._release(topic)

    def _release(self, topic: str) -> None:
        for sample in self._held.pop(topic).values():
            if not self._offer(sample):
                self._drop(sample)

    def _drop(self, sample: Sample) -> None:
        is_history = sample.replayed and sample.meta != FROM_LOG
        if is_history and sample.stamp < self._started_ns:
            self._report.events["out", "old"] += 1
        else:
            text = (
                f"dropping samples of {sample.topic!r} that are older than "
                f"{self._max_age_ns / NS_PER_S:g} s; to send them late, raise --max-age-ms"
            )
            self._report.drop("out", "stale", text)
