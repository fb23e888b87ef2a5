"""The ordering algorithms by name.

A topic may name one of the research package's baselines, so this module imports them when a program
first looks one up. The baselines must not import this module, and an import contract checks that.
"""

from collections import ChainMap
from collections.abc import Iterator, Mapping

from orderwire.base import LocalProtocolError
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.bounded_jang import BoundedJang
from orderwire.messaging.causal.core.bounded_jang_codec import BoundedJangCodec
from orderwire.messaging.causal.core.bounded_jang_codec import (
    printed_bytes as bounded_printed_bytes,
)
from orderwire.messaging.causal.core.fifo import FifoCodec, FifoCore
from orderwire.messaging.causal.core.jang_delta import JangDelta
from orderwire.messaging.causal.core.jang_delta_codec import JangDeltaCodec
from orderwire.messaging.causal.core.jang_delta_codec import printed_bytes as jang_printed_bytes
from orderwire.messaging.causal.core.unordered import UnorderedCore
from orderwire.messaging.causal.core.wire import UntaggedCodec

_BUILT_IN: Mapping[str, Algorithm] = {
    entry.name: entry
    for entry in (
        Algorithm(
            name="unordered",
            summary="Deliver on arrival, in any order: the baseline.",
            create=UnorderedCore,
            codec=UntaggedCodec,
            bursts=True,
        ),
        Algorithm(
            name="fifo",
            summary="Deliver each sender's messages in the order it sent them.",
            create=FifoCore,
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
        from orderwire.messaging.causal.baselines.catalog import BASELINES

        return BASELINES[name]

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
