"""Detects members that differ in their *kind*, which is their value of `interest_only`.

One kind broadcasts full MAPs and the other summaries, so they cannot decode each other. The oldest
member determines the domain's kind. A member of the other kind reports an error and leaves, so that
a misconfigured newcomer stops only itself.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.core.map_codec import decode
from orderwire.messaging.discovery.core.messages import MapRecord
from orderwire.messaging.discovery.core.summaries import decode_summary

_LOG = logging.getLogger(__name__)

SETTLE_S = 1.0
"""Delay before resolving a mismatch, so that the older members are known by then."""


class Kinds:
    """Tracks members of the other kind, and decides whether this member must leave."""

    def __init__(
        self,
        told: str,
        *,
        interest_only: bool,
        incarnations: Callable[[], Iterable[int]],
        wrong: Callable[[str], None],
    ) -> None:
        """`told` describes this member in error messages.

        `incarnations()` returns those of all members of our kind, including this one. `wrong(why)`
        is called if a member of the other kind is older than all of them.
        """
        self._label = told
        self._interest_only = interest_only
        self._incarnations = incarnations
        self._wrong = wrong
        self._others: dict[int, int] = {}
        self._timer: asyncio.TimerHandle | None = None

    def met(self, identity: int, inc: int, record: MapRecord) -> bool:
        """Return whether an undecodable MAP is of the other kind, and if so track its owner."""
        if not _is_of_kind(record, interest_only=not self._interest_only):
            return False
        if self._others.get(identity) != inc:
            self._others[identity] = inc
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(
                    SETTLE_S, self._resolve_mismatch
                )
        return True

    def gone(self, identity: int, inc: int) -> None:
        """Stop tracking an incarnation that has left."""
        if self._others.get(identity) == inc:
            del self._others[identity]

    def close(self) -> None:
        """Cancel the pending decision."""
        if self._timer is not None:
            self._timer.cancel()

    def _resolve_mismatch(self) -> None:
        self._timer = None
        if not self._others:
            return
        oldest = min(self._others, key=self._others.__getitem__)
        why = (
            f"{self._label} has interest_only={self._interest_only}, but participant {oldest} has "
            f"{not self._interest_only}: all members must use the same value"
        )
        if self._others[oldest] < min(self._incarnations()):
            self._wrong(f"{why}, which the oldest member determines")
        else:
            _LOG.warning("%s", why)


def _is_of_kind(record: MapRecord, *, interest_only: bool) -> bool:
    """Whether the record decodes as a summary (with `interest_only`) or as a full MAP (without)."""
    try:
        if interest_only:
            return decode_summary(record).participant is not None
        decode(record)
    except RemoteProtocolError:
        return False
    return True
