"""The description of an ordering algorithm, which the catalog and the baselines both use."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from orderwire.base import ProcessId
from orderwire.messaging.causal.core.pdu import Ordering, PduCodec
from orderwire.messaging.causal.core.settings import OrderingSettings


def _nothing_printed(pdu: Any, settings: OrderingSettings) -> int:
    """Return 0, for algorithms without control information."""
    return 0


@dataclass(frozen=True, kw_only=True)
class Algorithm:
    """One entry of the catalog."""

    name: str
    summary: str
    create: Callable[[ProcessId, OrderingSettings], Ordering[Any]]
    codec: Callable[[ProcessId, OrderingSettings], PduCodec[Any]]
    printed_bytes: Callable[[Any, OrderingSettings], int] = _nothing_printed
    """Size of a PDU's control information in the papers' layout of 4-byte integers, in bytes.

    The common header (sender, timestamp, destinations), is not counted.
    """
    expectation: str | None = None
    """Which expectation of the causal test vectors it must meet, e.g. "exact".

    A bounded family, e.g. "maxcb-paper", covers every bound: "maxcb-paper:3" is met with
    `max_cb=3`.
    """
    own_lifetimes: bool = False
    """Whether a message may have a lifetime of its own, shorter than the domain's."""
    needs_lifetime: bool = False
    """Whether, without Δ, it can wait indefinitely for messages addressed to other members."""
    delivers_at_deadline: bool = False
    """Whether messages wait until the last instant at which they may be delivered."""
    max_cb: bool = False
    """Whether `OrderingSettings.max_cb` bounds its tags."""
    bursts: bool = False
    """Whether participants send consecutive writes as one `Burst`."""
    twin: bool = False
    """Whether this is a slow reference implementation, which tests compare with the fast one."""
