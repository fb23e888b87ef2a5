"""Warnings that request handlers, which do no I/O, leave for the runtime to log."""

from orderwire.base import NS_PER_S, Instant

_REPEAT_NS = 60 * NS_PER_S


class OperatorWarnings:
    """Keeps at most one warning per kind and minute, since clients retry refused requests."""

    def __init__(self) -> None:
        self.pending: dict[str, str] = {}
        """Messages by kind; the runtime removes them as it logs them."""
        self._muted_until: dict[str, int] = {}

    def add(self, kind: str, message: str, now: Instant) -> None:
        """Queue a message.  `kind` must come from a fixed set, never from a client."""
        if now >= self._muted_until.get(kind, now):
            self._muted_until[kind] = now + _REPEAT_NS
            self.pending[kind] = message
