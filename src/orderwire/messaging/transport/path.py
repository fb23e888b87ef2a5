"""Path MTU discovery with probes, after RFC 8899.  Decision 0073.

Probes are acknowledged over the stream, so each direction is tested separately. A probe counts as
lost only after the peer has acknowledged a later one that was sent over the stream. An outage or a
stopped peer therefore changes nothing.
"""

import asyncio
import logging
from collections.abc import Callable

from orderwire.net.datagram import DATAGRAM_BYTES_MIN

_LOG = logging.getLogger(__name__)

SIZES = tuple(mtu - 28 for mtu in (9_000, 1_500, 1_450, 1_400, 1_280, 1_024, 536))
"""UDP payloads that fit common MTUs."""

ATTEMPTS = 10
"""Consecutive losses after which a size counts as blocked."""

FIRST_WAIT_S = 0.05
RETRY_WAIT_S = 0.005
CONFIRM_PAUSE_S = 1.0
"""Pause between checks while there is traffic."""


class Path:
    """The path to one peer. Sizes exclude the `overhead` of encryption."""

    def __init__(
        self,
        name: Callable[[], str],
        route_bytes: Callable[[], int],
        overhead: int,
        probe: Callable[[int, int], None],
        changed: Callable[[], None],
    ) -> None:
        """`route_bytes()` is the local limit. `probe(check, 0)` must use the stream."""
        self._name = name
        self._route_bytes = route_bytes
        self._overhead = overhead
        self._probe = probe
        self._changed = changed
        self.limit = self._ceiling = route_bytes()
        """Larger datagrams must use the stream; 0 if UDP is blocked."""
        self.unchecked = 0
        """Datagrams up to this size can be sent without calling `use`."""
        self._check = 0
        self._wanted = 0
        """The size that the current check has yet to confirm."""
        self._largest = 0
        self._attempts = 0
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def datagram_bytes(self) -> int:
        """The size to which messages should be packed."""
        return self.limit or self._ceiling

    def use(self, size: int) -> None:
        """Check the path for a datagram of this size, unless that was done recently."""
        if self._timer is not None and self.unchecked == self.limit:
            return
        ceiling = self._route_bytes()
        if ceiling != self._ceiling:
            self.limit = ceiling if self.limit == self._ceiling else min(self.limit, ceiling)
            self._ceiling = ceiling
            self._changed()
        least = min(self.limit, DATAGRAM_BYTES_MIN - self._overhead)
        self.unchecked = self._wanted = self.limit if size > least else least
        self._check += 1
        self._largest = self._attempts = 0
        if self.limit < ceiling:
            self._probe_between(self.limit, ceiling)
        if self._wanted:
            self._probe(self._check, self._wanted)
            self._after(FIRST_WAIT_S, self._retry)
        else:
            self._after(CONFIRM_PAUSE_S, self.reset)

    def acknowledged(self, check: int, size: int) -> None:
        """Take the acknowledgement of a probe."""
        if check != self._check or size > self._ceiling:
            return
        if size > self.limit:
            self._set_limit(size)
        if not self._wanted:
            return
        self._largest = max(self._largest, size)
        if size >= self._wanted:
            self._finish()
        elif not size:
            self._after(RETRY_WAIT_S * self._attempts, self._retry)

    def reset(self) -> None:
        """Stop probing until the next datagram is sent."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.unchecked = self._wanted = 0

    def moved(self, *, has_udp: bool) -> None:
        """Start again for another address. Without one, everything uses the stream."""
        self.reset()
        self._check += 1
        self._ceiling = self._route_bytes()
        self.limit = self._ceiling if has_udp else 0
        self._changed()

    def _retry(self) -> None:
        self._attempts += 1
        if self._attempts > ATTEMPTS:
            self._set_limit(self._largest)
            self._finish()
            return
        searching = self._attempts > ATTEMPTS // 2
        self._probe_between(self._largest if searching else self._wanted, self._wanted)
        self._probe(self._check, 0)

    def _probe_between(self, low: int, high: int) -> None:
        self._probe(self._check, high)
        for size in SIZES:
            if low < size - self._overhead < high:
                self._probe(self._check, size - self._overhead)

    def _finish(self) -> None:
        self._wanted = 0
        self._after(CONFIRM_PAUSE_S, self.reset)

    def _after(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, callback)

    def _set_limit(self, limit: int) -> None:
        name, size = self._name(), limit + self._overhead
        if not limit:
            _LOG.warning(
                "UDP does not reach member %s, but TCP does; sending over TCP until that changes. "
                "Check that firewalls pass UDP to its data port",
                name,
            )
        elif limit < self.limit:
            _LOG.warning(
                "large datagrams do not reach member %s; limiting them to %d bytes. The path MTU "
                "is smaller than the local interface's",
                name,
                size,
            )
        else:
            _LOG.info("datagrams of %d bytes reach member %s again", size, name)
        self.limit = self.unchecked = limit
        self._changed()
