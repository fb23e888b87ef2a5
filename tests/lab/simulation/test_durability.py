"""The hard cases of persistent topics in the simulator, and mutants that the oracle must reject."""

from collections import Counter

import pytest
from msgspec.structs import replace

from orderwire.records.merge import Merge
from orderwire_lab.sim.durability import DurabilityFaults, DurabilityRun

EVERYTHING = DurabilityFaults(writer_crashes=True, reader_crashes=True, outage=True, retention=True)
CASES = {
    "effect before cause": DurabilityFaults(),
    "delivered but never logged": DurabilityFaults(writer_crashes=True),
    "backpressure": DurabilityFaults(outage=True),
    "retention": DurabilityFaults(retention=True),
    "resumed": DurabilityFaults(reader_crashes=True),
    "rewound": EVERYTHING,
    "partitions": replace(EVERYTHING, partitions=3),
    "compaction": DurabilityFaults(
        partitions=3, compaction=True, writer_crashes=True, reader_crashes=True
    ),
    "forgotten": replace(EVERYTHING, retention=False, partitions=3, crowded=True),
}


@pytest.mark.parametrize("case", CASES)
def test_no_gap_duplicate_or_order_violation(case):
    seen = Counter()
    for seed in range(10):
        run = DurabilityRun(seed, CASES[case])
        assert run.run() == [], f"DurabilityRun({seed}, {CASES[case]}).run()"
        seen += run.seen
    assert seen[case]
    assert seen["live"]


class IgnoresCauses(Merge):
    def _ready(self, causes, overdue):
        return True


class WaitsIndefinitely(Merge):
    def probed(self, now, ends):
        pass


class TimesOutDuringOutage(Merge):
    def probed(self, now, ends):
        super().probed(now, ends or {each: each.fetched for each in self.partitions})


class NeverRewinds(Merge):
    def _rewind(self, partition):
        pass


class SkipsGaps(Merge):
    def _passes_gap(self, state, last):
        return True


class CommitsOffsetsOnly(Merge):
    def resume(self, stream, sequence, topic):
        pass


class CommitsUnreadSamples(Merge):
    def checkpoint(self, unread):
        return super().checkpoint([])


@pytest.mark.parametrize(
    ("mutant", "case", "finding"),
    [
        (IgnoresCauses, "effect before cause", "order"),
        (WaitsIndefinitely, "delivered but never logged", "missing"),
        (TimesOutDuringOutage, "backpressure", "order"),
        (NeverRewinds, "effect before cause", "missing"),
        (SkipsGaps, "partitions", "missing"),
        (CommitsOffsetsOnly, "resumed", "duplicate"),
        (CommitsUnreadSamples, "resumed", "missing"),
    ],
)
def test_the_oracle_rejects_a_mutant(mutant, case, finding):
    runs = (DurabilityRun(seed, CASES[case], mutant).run() for seed in range(10))
    assert any(each.startswith(finding) for found in runs for each in found)
