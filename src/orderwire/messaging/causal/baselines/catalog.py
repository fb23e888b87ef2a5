"""The entries of `messaging.causal.core.catalog` for the baselines."""

from collections.abc import Mapping

from orderwire.messaging.causal.baselines.adelstein_singhal import (
    AdelsteinSinghal,
    AdelsteinSinghalCodec,
)
from orderwire.messaging.causal.baselines.adelstein_singhal import (
    printed_bytes as two_hop_printed_bytes,
)
from orderwire.messaging.causal.baselines.baldoni_broadcast import BaldoniBroadcast
from orderwire.messaging.causal.baselines.baldoni_broadcast import (
    printed_bytes as baldoni_printed_bytes,
)
from orderwire.messaging.causal.baselines.fixed_delay import FixedDelay, FixedDelayCodec
from orderwire.messaging.causal.baselines.jang_delta_reference import JangDeltaReference
from orderwire.messaging.causal.baselines.kshemkalyani_singhal import (
    KshemkalyaniSinghal,
    KshemkalyaniSinghalFlat,
)
from orderwire.messaging.causal.baselines.kshemkalyani_singhal import (
    printed_bytes as kshemkalyani_printed_bytes,
)
from orderwire.messaging.causal.baselines.prakash_raynal_singhal import PrakashRaynalSinghal
from orderwire.messaging.causal.baselines.prakash_raynal_singhal import (
    printed_bytes as prakash_printed_bytes,
)
from orderwire.messaging.causal.baselines.predecessor_sets import (
    printed_bytes as sets_printed_bytes,
)
from orderwire.messaging.causal.baselines.raynal_schiper_toueg import RaynalSchiperToueg
from orderwire.messaging.causal.baselines.raynal_schiper_toueg import (
    printed_bytes as raynal_printed_bytes,
)
from orderwire.messaging.causal.baselines.rodrigues_deadline import (
    RodriguesDeadline,
    RodriguesDeadlineCodec,
)
from orderwire.messaging.causal.baselines.rodrigues_deadline import (
    printed_bytes as rodrigues_printed_bytes,
)
from orderwire.messaging.causal.baselines.tags_codec import EntriesCodec, MatrixCodec, PairsCodec
from orderwire.messaging.causal.baselines.yavatkar_mcp import YavatkarMcp, YavatkarMcpCodec
from orderwire.messaging.causal.baselines.yoshimoto_maxcb import (
    YoshimotoMaxCb,
    YoshimotoMaxCbCodec,
    YoshimotoMaxCbOldest,
)
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.jang_delta_codec import JangDeltaCodec
from orderwire.messaging.causal.core.jang_delta_codec import printed_bytes as jang_printed_bytes

BASELINES: Mapping[str, Algorithm] = {
    entry.name: entry
    for entry in (
        Algorithm(
            name="jang-delta-reference",
            summary="Reference implementation of Jang's corrected algorithm; slow.",
            create=JangDeltaReference,
            codec=JangDeltaCodec,
            printed_bytes=jang_printed_bytes,
            expectation="exact",
            twin=True,
        ),
        Algorithm(
            name="yoshimoto-maxcb",
            summary="Δ-causal order with bounded tags, as published.  [S001]",
            create=YoshimotoMaxCb,
            codec=YoshimotoMaxCbCodec,
            printed_bytes=sets_printed_bytes,
            expectation="maxcb-paper",
            max_cb=True,
        ),
        Algorithm(
            name="yoshimoto-maxcb-oldest",
            summary="Δ-causal order with bounded tags and shorter waits: the oldest-kept rule.  "
            "[S001]",
            create=YoshimotoMaxCbOldest,
            codec=YoshimotoMaxCbCodec,
            printed_bytes=sets_printed_bytes,
            expectation="maxcb-oldest",
            max_cb=True,
        ),
        Algorithm(
            name="yavatkar-mcp",
            summary="Δ-causal order with full tags that list every unexpired predecessor.  [Y92]",
            create=YavatkarMcp,
            codec=YavatkarMcpCodec,
            printed_bytes=sets_printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="adelstein-singhal",
            summary="Δ-causal order with two-hop tags; every message waits Δ/3.  [A95]",
            create=AdelsteinSinghal,
            codec=AdelsteinSinghalCodec,
            printed_bytes=two_hop_printed_bytes,
            expectation="triangle",
        ),
        Algorithm(
            name="fixed-delay",
            summary="Δ-causal order without tags: every message waits until its deadline.  [S001]",
            create=FixedDelay,
            codec=FixedDelayCodec,
            expectation="fixed",
            delivers_at_deadline=True,
        ),
        Algorithm(
            name="rodrigues-deadline",
            summary="Causal order with a lifetime for each message; no waiting past it.  [R00]",
            create=RodriguesDeadline,
            codec=RodriguesDeadlineCodec,
            printed_bytes=rodrigues_printed_bytes,
            own_lifetimes=True,
        ),
        Algorithm(
            name="raynal-schiper-toueg",
            summary="Δ-causal order with a timestamp matrix in every message.  [R91]",
            create=RaynalSchiperToueg,
            codec=MatrixCodec,
            printed_bytes=raynal_printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="prakash-raynal-singhal",
            summary="Δ-causal order with direct predecessors per destination.  [P96]",
            create=PrakashRaynalSinghal,
            codec=EntriesCodec,
            printed_bytes=prakash_printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="kshemkalyani-singhal",
            summary="Δ-causal order with minimal tags, one for every destination.  [K96]",
            create=KshemkalyaniSinghal,
            codec=EntriesCodec,
            printed_bytes=kshemkalyani_printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="kshemkalyani-singhal-flat",
            summary="Kshemkalyani-Singhal with the log as one list, as published; slow.  [K96]",
            create=KshemkalyaniSinghalFlat,
            codec=EntriesCodec,
            printed_bytes=kshemkalyani_printed_bytes,
            expectation="exact",
            twin=True,
        ),
        Algorithm(
            name="baldoni-broadcast",
            summary="Δ-causal order for broadcasts, with the smallest tags.  [B98]",
            create=BaldoniBroadcast,
            codec=PairsCodec,
            printed_bytes=baldoni_printed_bytes,
            expectation="bcast-cb",
            needs_lifetime=True,
        ),
    )
}
