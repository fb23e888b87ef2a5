"""Exponential backoff for retry loops."""


class Backoff:
    """A delay that starts at `first` and doubles up to `maximum`, in the caller's unit of time."""

    def __init__(self, first: float, maximum: float) -> None:
        self.delay = self._first = first
        self._maximum = maximum

    def next(self) -> float:
        """Return the delay before this retry, and increase it for the following one."""
        delay = self.delay
        self.increase()
        return delay

    def increase(self, maximum: float | None = None) -> None:
        """Double the delay. `maximum` replaces the usual limit for this call."""
        self.delay = min(2 * self.delay, self._maximum if maximum is None else maximum)

    def reset(self) -> None:
        """Return to the first delay, after a success."""
        self.delay = self._first
