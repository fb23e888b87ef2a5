"""Failure detection: the members that have sent no PDU since a request (T_fail). [S003:dec.1]"""

from collections.abc import Container, Iterable

from orderwire.base import Effects, Indicate, Instant, ProcessId
from orderwire.messaging.total.core.pdu import Suspected


class AwaitedResponses:
    """Tracks since when each member's response is outstanding. Disabled if `fail_ns` is None."""

    def __init__(self, me: ProcessId, fail_ns: int | None) -> None:
        self._me = me
        self._fail_ns = fail_ns
        self._since: dict[int, Instant] = {}

    def ask(self, processes: Iterable[int], now: Instant) -> None:
        """Start the timeout of each of these members, unless it is already running."""
        if self._fail_ns is not None:
            for process in processes:
                if process != self._me:
                    self._since.setdefault(process, now)

    def excuse_all_but(self, processes: Container[int]) -> None:
        """Cancel the timeouts of all other members."""
        for process in [process for process in self._since if process not in processes]:
            del self._since[process]

    def heard(self, process: int) -> None:
        """Cancel the timeout of a member from which a PDU has arrived."""
        if self._since:
            self._since.pop(process, None)

    def clear(self) -> None:
        """Cancel all timeouts."""
        self._since.clear()

    def owing(self) -> list[int]:
        """Return the processes that were asked and have sent nothing since."""
        return list(self._since)

    def due_at(self) -> Instant | None:
        """Return when the first timeout expires, or None if none is running."""
        if self._fail_ns is None or not self._since:
            return None
        return Instant(min(self._since.values()) + self._fail_ns)

    def suspect(self, effects: Effects, now: Instant) -> None:
        """Indicate `Suspected` for each member whose timeout has expired, and restart it."""
        fail_ns = self._fail_ns
        if fail_ns is not None:
            for process, since in self._since.items():
                if now - since >= fail_ns:
                    self._since[process] = now
                    effects.append(Indicate(Suspected(ProcessId(process))))
