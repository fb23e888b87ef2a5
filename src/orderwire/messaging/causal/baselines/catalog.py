"""The entries of `messaging.causal.core.catalog` for the baselines."""

from collections.abc import Mapping

from orderwire.messaging.causal.baselines import (
    adelstein_singhal,
    baldoni_broadcast,
    fixed_delay,
    jang_delta_reference,
    kshemkalyani_singhal,
    prakash_raynal_singhal,
    predecessor_sets,
    raynal_schiper_toueg,
    rodrigues_deadline,
    tags_codec,
    yavatkar_mcp,
    yoshimoto_maxcb,
)
from orderwire.messaging.causal.core import jang_delta_codec
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.wire import UntaggedCodec

BASELINES: Mapping[str, Algorithm] = {
    entry.name: entry
    for entry in (
        Algorithm(
            name="jang-delta-reference",
            summary="Reference implementation of Jang's corrected algorithm; slow.",
            create=jang_delta_reference.JangDeltaReference,
            codec=jang_delta_codec.JangDeltaCodec,
            printed_bytes=jang_delta_codec.printed_bytes,
            expectation="exact",
            twin=True,
        ),
        Algorithm(
            name="yoshimoto-maxcb",
            summary="Δ-causal order with bounded tags, as published.  [S001]",
            create=yoshimoto_maxcb.YoshimotoMaxCb,
            codec=yoshimoto_maxcb.YoshimotoMaxCbCodec,
            printed_bytes=predecessor_sets.printed_bytes,
            expectation="maxcb-paper",
            max_cb=True,
        ),
        Algorithm(
            name="yoshimoto-maxcb-oldest",
            summary="Δ-causal order with bounded tags and shorter waits: the oldest-kept rule.  "
            "[S001]",
            create=yoshimoto_maxcb.YoshimotoMaxCbOldest,
            codec=yoshimoto_maxcb.YoshimotoMaxCbCodec,
            printed_bytes=predecessor_sets.printed_bytes,
            expectation="maxcb-oldest",
            max_cb=True,
        ),
        Algorithm(
            name="yavatkar-mcp",
            summary="Δ-causal order with full tags that list every unexpired predecessor.  [Y92]",
            create=yavatkar_mcp.YavatkarMcp,
            codec=yavatkar_mcp.YavatkarMcpCodec,
            printed_bytes=predecessor_sets.printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="adelstein-singhal",
            summary="Δ-causal order with two-hop tags; every message waits Δ/3.  [A95]",
            create=adelstein_singhal.AdelsteinSinghal,
            codec=adelstein_singhal.AdelsteinSinghalCodec,
            printed_bytes=adelstein_singhal.printed_bytes,
            expectation="triangle",
        ),
        Algorithm(
            name="fixed-delay",
            summary="Δ-causal order without tags: every message waits until its deadline.  [S001]",
            create=fixed_delay.FixedDelay,
            codec=UntaggedCodec,
            expectation="fixed",
            delivers_at_deadline=True,
        ),
        Algorithm(
            name="rodrigues-deadline",
            summary="Causal order with a lifetime for each message; no waiting past it.  [R00]",
            create=rodrigues_deadline.RodriguesDeadline,
            codec=rodrigues_deadline.RodriguesDeadlineCodec,
            printed_bytes=rodrigues_deadline.printed_bytes,
            own_lifetimes=True,
        ),
        Algorithm(
            name="raynal-schiper-toueg",
            summary="Δ-causal order with a timestamp matrix in every message.  [R91]",
            create=raynal_schiper_toueg.RaynalSchiperToueg,
            codec=tags_codec.MatrixCodec,
            printed_bytes=raynal_schiper_toueg.printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="prakash-raynal-singhal",
            summary="Δ-causal order with direct predecessors per destination.  [P96]",
            create=prakash_raynal_singhal.PrakashRaynalSinghal,
            codec=tags_codec.EntriesCodec,
            printed_bytes=prakash_raynal_singhal.printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="kshemkalyani-singhal",
            summary="Δ-causal order with minimal tags, one for every destination.  [K96]",
            create=kshemkalyani_singhal.KshemkalyaniSinghal,
            codec=tags_codec.EntriesCodec,
            printed_bytes=kshemkalyani_singhal.printed_bytes,
            expectation="exact",
        ),
        Algorithm(
            name="kshemkalyani-singhal-flat",
            summary="Kshemkalyani-Singhal with the log as one list, as published; slow.  [K96]",
            create=kshemkalyani_singhal.KshemkalyaniSinghalFlat,
            codec=tags_codec.EntriesCodec,
            printed_bytes=kshemkalyani_singhal.printed_bytes,
            expectation="exact",
            twin=True,
        ),
        Algorithm(
            name="baldoni-broadcast",
            summary="Δ-causal order for broadcasts, with the smallest tags.  [B98]",
            create=baldoni_broadcast.BaldoniBroadcast,
            codec=tags_codec.PairsCodec,
            printed_bytes=baldoni_broadcast.printed_bytes,
            expectation="bcast-cb",
            needs_lifetime=True,
        ),
    )
}
