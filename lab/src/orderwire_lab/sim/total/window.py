"""A Monte Carlo estimate of the PDUs after the failure line, under the paper's loss model.

The channel carries L PDUs, each from a random source to d random destinations. Each destination
misses a PDU with probability f. All entities then stop, with nothing acknowledged. This measures
what the paper's formulas compute. [S003:eq.3] [S003:eq.5]
"""

import msgspec

from orderwire.base.chance import stream


class WindowShares(msgspec.Struct, frozen=True, kw_only=True):
    """Means over the windows, as shares of L."""

    behind_cut: float
    """U/L: the PDUs addressed to an entity that lie after the greatest consistent cut."""
    behind_line: float
    """The same with ST's per-source failure lines."""
    resent_cut: float
    """PDUs after that cut at any destination, which go-back retransmits."""
    lost: float
    """PDUs that some destination misses, which are retransmitted selectively."""


def measure_windows(
    seed: int, *, members: int, destinations: int, loss: float, pdus: int, windows: int
) -> WindowShares:
    """Average over `windows` random windows of `pdus` PDUs each."""
    chance = stream(seed, "windows")
    everybody = range(members)
    behind_cut = behind_line = resent = lost = 0
    for _ in range(windows):
        cut = [pdus] * members
        failed = [False] * members
        for place in range(pdus):
            source = chance.randrange(members)
            chosen = chance.sample(everybody, destinations)
            missed = sum(chance.random() < loss for _ in chosen)
            lost += missed > 0
            # A PDU that is lost or after the cut at one destination is after the cut at all.
            if missed or any(cut[each] <= place for each in chosen):
                for each in chosen:
                    cut[each] = min(cut[each], place)
                behind_cut += destinations
                resent += 1
            # A source's line is at its first PDU that any destination misses.
            failed[source] = failed[source] or missed > 0
            if failed[source]:
                behind_line += destinations
    total = pdus * windows
    return WindowShares(
        behind_cut=behind_cut / total / members,
        behind_line=behind_line / total / members,
        resent_cut=resent / total,
        lost=lost / total,
    )
