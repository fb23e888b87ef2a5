"""The ordering algorithms by name."""

from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from orderwire.kernel import LocalProtocolError, ProcessId
from orderwire.ordering.bounded_jang import BoundedJang
from orderwire.ordering.bounded_jang_codec import BoundedJangCodec
from orderwire.ordering.bounded_jang_codec import printed_bytes as bounded_printed_bytes
from orderwire.ordering.fifo import Fifo, FifoCodec
from orderwire.ordering.jang_delta import JangDelta
from orderwire.ordering.jang_delta_codec import JangDeltaCodec
from orderwire.ordering.jang_delta_codec import printed_bytes as jang_printed_bytes
from orderwire.ordering.pdu import Codec, Ordering
from orderwire.ordering.settings import OrderingSettings
from orderwire.ordering.unordered import Unordered, UnorderedCodec

__all__ = ["ALGORITHMS", "Algorithm", "OrderingSettings", "algorithm"]


def _nothing_printed(pdu: Any, settings: OrderingSettings) -> int:
    """Return 0, for algorithms without control information."""
    return 0


@dataclass(frozen=True, kw_only=True)
class Algorithm:
    """One entry of the catalog."""

    name: str
    summary: str
    create: Callable[[ProcessId, OrderingSettings], Ordering[Any]]
    codec: Callable[[ProcessId, OrderingSettings], Codec[Any]]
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


_BUILT_IN: Mapping[str, Algorithm] = {
    entry.name: entry
    for entry in (
        Algorithm(
            name="unordered",
            summary="Deliver on arrival, in any order: the baseline.",
            create=Unordered,
            codec=UnorderedCodec,
            bursts=True,
        ),
        Algorithm(
            name="fifo",
            summary="Deliver each sender's messages in the order it sent them.",
            create=Fifo,
            codec=FifoCodec,
            bursts=True,
        ),
        Algorithm(
            name="jang-delta",
            summary="Deliver in Δ-causal order, in time or not at all.  [S000]",
            create=JangDelta,
            codec=JangDeltaCodec,
            bursts=True,
            printed_bytes=jang_printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="bounded-jang",
            summary="Δ-causal order with compact tags that can be bounded by timestamp floors.  "
            "[S001]",
            create=BoundedJang,
            codec=BoundedJangCodec,
            bursts=True,
            printed_bytes=bounded_printed_bytes,
            expectation="maxcb-floor",
        ),
    )
}
_BASELINE_NAMES = (
    "jang-delta-reference",
    "yoshimoto-maxcb",
    "yoshimoto-maxcb-oldest",
    "yavatkar-mcp",
    "adelstein-singhal",
    "fixed-delay",
    "rodrigues-deadline",
    "raynal-schiper-toueg",
    "prakash-raynal-singhal",
    "kshemkalyani-singhal",
    "kshemkalyani-singhal-flat",
    "baldoni-broadcast",
)


class _Baselines(Mapping[str, Algorithm]):
    """The baselines, which are imported when one of them is first looked up."""

    def __getitem__(self, name: str) -> Algorithm:
        if name not in _BASELINE_NAMES:
            raise KeyError(name)
        module = import_module("orderwire.research.baselines.causal.catalog")
        entry: Algorithm = module.BASELINES[name]
        return entry

    def __iter__(self) -> Iterator[str]:
        return iter(_BASELINE_NAMES)

    def __len__(self) -> int:
        return len(_BASELINE_NAMES)


# A ChainMap lists its last map first, and stores a program's own entries in its first.
ALGORITHMS: Mapping[str, Algorithm] = ChainMap({}, _Baselines(), _BUILT_IN)  # type: ignore[arg-type]


def algorithm(name: str) -> Algorithm:
    """Return the catalog's entry of this name.  Raises LocalProtocolError if there is none."""
    try:
        return ALGORITHMS[name]
    except KeyError:
        raise LocalProtocolError(
            f"unknown ordering algorithm {name!r}; expected one of {', '.join(ALGORITHMS)}"
        ) from None
