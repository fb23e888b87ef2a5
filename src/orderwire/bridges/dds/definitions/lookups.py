"""Holds a writer's samples while the definition of its type may still arrive.

The nodes and the files are searched at the same time. If neither has the definition soon, the
samples pass as bytes with their type hash, so that an ingest can decode them later. The search
continues for as long as the writer exists.
"""

import math
import time
from collections.abc import Iterator

from orderwire.bridges.dds.cyclone import Node
from orderwire.bridges.dds.definitions.files import FileSearch
from orderwire.bridges.dds.definitions.service import TypeService
from orderwire.bridges.dds.naming import Naming, TypeId, type_id
from orderwire.bridges.dds.source import Merged, Source
from orderwire.bridges.report import Report

SERVICE_DISCOVERY_S = 2.0
"""How long after a writer its node's service may be discovered."""
RECORDING_WAIT_S = 20.0
"""How long a recording waits for a node that is not spinning yet. Live readers do not."""
HELD_BYTES_MAX = 32 << 20
STEP_S = 0.05
"""The interval of the searches while samples are held."""
IDLE_STEP_S = 1.0
"""The same while none are held."""
_SAMPLE_BYTES = 256
"""Charged per sample, so that the limit also bounds the memory of many small ones."""


class Lookups:
    """Searches for the writers' missing type definitions, and holds their samples meanwhile."""

    def __init__(self, node: Node, naming: Naming, report: Report, *, is_recording: bool) -> None:
        self.service = TypeService(node, report)
        self.due_s = 0.0
        """When `poll` next has work."""
        self._files = FileSearch(naming)
        self._naming = naming
        self._report = report
        self._wait_s = RECORDING_WAIT_S if is_recording else SERVICE_DISCOVERY_S
        self._unknown: dict[Source, TypeId] = {}
        self._held: dict[Source, list[Merged]] = {}
        """Has the writers whose `is_waiting` is set."""
        self._held_bytes = 0

    def add(self, source: Source) -> None:
        """Search for the definition of a new writer."""
        self._unknown[source] = type_id(source.endpoint.profile)
        self._held[source] = []
        source.is_waiting = True
        self.due_s = 0.0

    def remove(self, source: Source) -> None:
        """End the search for a writer that is not waiting."""
        self._unknown.pop(source, None)

    def hold(self, sample: Merged) -> None:
        """Keep a sample of a waiting writer."""
        source, data, *_ = sample
        if not self._held[source]:
            self._report.recording.hold(source)
        self._held[source].append(sample)
        self._held_bytes += len(data) + _SAMPLE_BYTES
        if self._held_bytes > HELD_BYTES_MAX:
            self.due_s = 0.0

    def discard(self) -> int:
        """Drop the held samples, and return their number."""
        return sum(len(self._release(each)) for each in list(self._held))

    def take_responses(self) -> None:
        """Learn the definitions that the nodes have sent."""
        for described, schema in self.service.take(self._unknown.values()).items():
            self._naming.learn(described, schema)
            self.due_s = 0.0

    def poll(self, *, is_stopping: bool) -> Iterator[tuple[Source, list[Merged]]]:
        """Yield the writers that have got a `definition` or stopped waiting, with their samples."""
        now_s = time.monotonic()
        found = self._search(now_s)
        for source, wanted in list(self._unknown.items()):
            if wanted in found:
                del self._unknown[source]
                profile = source.endpoint.profile
                source.definition = self._naming.writer_type(
                    profile.topic, profile.type_name, profile.type_hash
                )
                yield source, self._release(source)
            elif source.is_waiting and (is_stopping or not self._may_arrive(source, now_s)):
                yield source, self._release(source)
        while self._held_bytes > HELD_BYTES_MAX:
            largest = max(self._held, key=lambda each: _size(self._held[each]))
            yield largest, self._release(largest)
        self.due_s = now_s + (STEP_S if self._held else IDLE_STEP_S)

    def _search(self, now_s: float) -> set[TypeId]:
        """Continue the searches of the files and the nodes, and return the types now known."""
        wanted = set(self._unknown.values())
        newest_s = max((each.found_at for each in self._unknown), default=-math.inf)
        if wanted and self._files.poll(newest_s, now_s):
            found = {each for each in wanted if self._naming.definitions(each)}
        else:
            found = {each for each in wanted if self._naming.is_verified(each)}
        self.service.request({each for each in wanted - found if each.type_hash}, now_s)
        return found

    def _may_arrive(self, source: Source, now_s: float) -> bool:
        wanted = self._unknown[source]
        age_s = now_s - source.found_at
        if wanted in self.service.requested or self._files.covered_s < source.found_at:
            return age_s < self._wait_s
        return bool(wanted.type_hash) and age_s < SERVICE_DISCOVERY_S

    def _release(self, source: Source) -> list[Merged]:
        source.is_waiting = False
        if not source.definition.is_known:
            self._naming.warn_of_bytes(source.endpoint.profile)
        samples = self._held.pop(source, [])
        if samples:
            self._held_bytes -= _size(samples)
            self._report.recording.release(source)
        return samples


def _size(samples: list[Merged]) -> int:
    return sum(len(data) + _SAMPLE_BYTES for _, data, *_ in samples)
