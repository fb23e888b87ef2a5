"""Delays the readmission of a voter that keeps failing, because each failure pauses the group."""

DOUBLINGS_MAX = 5
"""The longest delay is 32 session timeouts."""
FORGIVEN_SESSIONS = 10
"""One failure is forgotten for each such time without another."""


class Probation:
    """The recent failures of each voter. The first costs nothing, and the second one session."""

    def __init__(self, session_ticks: int) -> None:
        self._session_ticks = session_ticks
        self._failures: dict[str, int] = {}
        self._ends: dict[str, int] = {}
        """By voter, the tick from which it may be admitted again."""

    def record_failure(self, name: str, tick: int) -> None:
        """Count the exclusion of a voter."""
        forgiven = max(0, tick - self._ends.get(name, tick)) // (
            FORGIVEN_SESSIONS * self._session_ticks
        )
        earlier = max(0, self._failures.get(name, 0) - forgiven)
        self._failures[name] = min(earlier, DOUBLINGS_MAX) + 1
        self._ends[name] = tick + (self._session_ticks << earlier - 1 if earlier else 0)

    def names(self, tick: int) -> list[str]:
        """Return the voters that must still wait."""
        return [name for name, end in self._ends.items() if end > tick]
