"""The participant that replaces the present one when the network has changed.

Cyclone cannot change its interfaces, and a new participant misses what volatile writers send until
they have discovered it. Both therefore run for a while. The successor has the same readers and
writers, and holds the samples that only it has received. It creates them after it has discovered
the writers, for the reason in `heartbeats`.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Mapping

from orderwire.recorder.dds.domain import PARTICIPANTS, WRITERS, DdsDomain, EndpointPlan
from orderwire.recorder.dds.receiver import Taken, sequence_of
from orderwire.records.node_graph import participant_of

DISCOVERY_MAX_S = 2.0
"""How long its endpoints wait for writers that may be out of reach."""
QUIET_S = 2.0
"""It takes over this long after it has all endpoints, and after any sample that it has missed."""
OVERLAP_MAX_S = 15.0
HELD_BYTES_MAX = 128 << 20
_SAMPLE_BYTES = 256
"""Charged per sample, so that the limit also bounds the memory of many small ones."""


class Successor:
    """Prepares a `DdsDomain` to take over from another one.

    `advance` leads through these states:

    1. *Discovering*, until it knows the present participant's writers, or for `DISCOVERY_MAX_S`.
    2. *Creating* (`_has_waited`), until it has all readers and writers.
    3. *Matching* (`_is_complete`), until it has missed no sample for `QUIET_S` and knows the
       writers of each participant that it has found, or until `OVERLAP_MAX_S` or `HELD_BYTES_MAX`.
    4. *Ready* (`is_ready`) for `DdsNode.finish_rejoin`.
    """

    def __init__(self, domain: DdsDomain, present: DdsDomain) -> None:
        self.domain = domain
        self._present = present
        self._began_s = time.monotonic()
        self._completed_s = self._began_s
        """When it created the last of its initial endpoints."""
        self._taken: dict[tuple[int, int], int] = {}
        """The last number that the present participant has delivered, by reader and writer."""
        self._received: set[tuple[int, int]] = set()
        """The readers and writers for which the successor has had a sample."""
        self._lacking_s: dict[tuple[int, int], float] = {}
        """When the present participant has last delivered a sample of the others."""
        self._held: dict[tuple[int, int], deque[Taken]] = defaultdict(deque)
        """By reader and writer, the samples that the present participant has not delivered yet."""
        self._held_bytes = 0
        self._has_waited = self._is_complete = False
        for builtin in present.builtins.values():
            builtin.begin_overlap()

    def on_taken(self, reader: int, samples: list[Taken]) -> None:
        """Record that the present participant has delivered these samples."""
        for _, writer, _, (_, _, sequence, _, _) in samples:
            self._taken[reader, writer] = sequence
            if (reader, writer) not in self._received:
                self._lacking_s[reader, writer] = time.monotonic()

    def advance(self, plans: Mapping[int, EndpointPlan], until_s: float) -> None:
        """Create some of the missing endpoints, and collect what has arrived."""
        domain = self.domain
        self._has_waited |= until_s == math.inf or not self._awaits_writers()
        if self._has_waited:
            self._create_missing(plans, until_s)
        for builtin in domain.builtins.values():
            builtin.look_ahead(until_s)
        domain.heartbeats.send_due()
        self._collect()

    def _awaits_writers(self) -> bool:
        found, known = (each.builtins[WRITERS].present for each in (self.domain, self._present))
        return time.monotonic() < self._began_s + DISCOVERY_MAX_S and bool(known.keys() - found)

    def _create_missing(self, plans: Mapping[int, EndpointPlan], until_s: float) -> None:
        domain = self.domain
        missing = plans.keys() - domain.entities.keys()
        self._is_complete |= not missing
        for number in sorted(missing):
            domain.create(number, plans[number])
            if not self._is_complete:  # peers discover later ones of both participants together
                self._completed_s = time.monotonic()
            if time.monotonic() > until_s:
                break

    def _collect(self) -> None:
        """Empty the successor's readers, and keep only what the present participant lacks."""
        for reader in self.domain.ready(0):
            if (entity := self.domain.entities.get(reader)) is not None:
                for sample in self.domain.take(entity._ref):
                    self._held[reader, sample[1]].append(sample)
                    self._received.add((reader, sample[1]))
                    self._lacking_s.pop((reader, sample[1]), None)
                    self._held_bytes += _size(sample)
        for key, held in list(self._held.items()):
            while held and sequence_of(held[0]) <= self._taken.get(key, 0):
                self._held_bytes -= _size(held.popleft())
            if not held:
                del self._held[key]

    def is_ready(self) -> bool:
        """Return whether it can take over without a loss, or must not wait any longer."""
        now_s = time.monotonic()
        if not self._is_complete:
            return False
        if now_s > self._began_s + OVERLAP_MAX_S or self._held_bytes > HELD_BYTES_MAX:
            return True
        unsettled_s = max([self._completed_s, *self._lacking_s.values()])
        return now_s > unsettled_s + QUIET_S and self._has_found()

    def _has_found(self) -> bool:
        """Return whether it knows the writers of each participant that it has found."""
        reached = set(map(participant_of, self.domain.builtins[PARTICIPANTS].present.values()))
        found = self.domain.builtins[WRITERS].present
        writers = self._present.builtins[WRITERS].present
        return all(
            each in found or participant_of(writers[each]) not in reached for each in writers
        )

    def held_writers(self) -> set[int]:
        """Return the handles of the writers of which it holds a sample."""
        return {writer for _, writer in self._held}

    def held(self) -> dict[int, list[Taken]]:
        """Return the samples that the present participant may lack, by reader."""
        by_reader: dict[int, list[Taken]] = defaultdict(list)
        for (reader, _), samples in self._held.items():
            if reader in self.domain.entities:
                by_reader[reader] += samples
        return dict(by_reader)


def _size(sample: Taken) -> int:
    return len(sample[0]) + _SAMPLE_BYTES
