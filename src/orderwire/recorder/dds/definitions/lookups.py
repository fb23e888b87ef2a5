"""Searches for the definitions that writers lack, while their samples pass as bytes.

Such samples have their writer's type hash or ticket in a header, by which readers of the log find
the definition later. The nodes and the files are searched at the same time. The search for a type
hash outlasts its writer, because its samples are stored and another node may describe the type.
"""

import math
import time

from orderwire.base.caches import remember
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.definitions.files import FileSearch
from orderwire.recorder.dds.definitions.service import TypeService
from orderwire.recorder.dds.naming import Naming, TypeId, type_id
from orderwire.recorder.dds.source import DdsSource
from orderwire.recorder.report import Report
from orderwire.records.schemas import Schema

SERVICE_DISCOVERY_S = 2.0
"""How long after a writer its node's service may be discovered."""
PATIENCE_S = 20.0
"""How long a node may take to start spinning, before the bridge warns of its type."""
MISSING_MAX = 1_024
"""Types that are searched for even after their writers have left."""
STEP_S = 0.05
"""The interval of the searches while a definition is expected."""
IDLE_STEP_S = 1.0
"""The same while none is."""


class TypeLookups:
    """Searches for the writers' missing type definitions."""

    def __init__(self, node: DdsNode, naming: Naming, report: Report) -> None:
        self.service = TypeService(node, report)
        self.due_s = 0.0
        """When `poll` next has work."""
        self._files = FileSearch(naming)
        self._naming = naming
        self._unknown: dict[DdsSource, TypeId] = {}
        """The writers without a definition, and the type that each needs."""
        self.expected: set[DdsSource] = set()
        """The writers whose definitions may arrive soon. The bridge has warned of the others."""

    def add(self, source: DdsSource) -> None:
        """Search for the definition of a new writer."""
        wanted = self._unknown[source] = type_id(source.endpoint.profile)
        self.expected.add(source)
        self.due_s = 0.0
        if wanted.type_hash:
            missing = self._naming.missing
            remember(missing, wanted, missing.get(wanted), MISSING_MAX)

    def remove(self, source: DdsSource) -> None:
        """Forget a writer, or leave it without a definition."""
        self._unknown.pop(source, None)
        self.expected.discard(source)

    def take_responses(self) -> None:
        """Learn the definitions that the nodes have sent."""
        for described, schema in self.service.take(self._wanted()).items():
            self._naming.learn(described, schema)
            self.due_s = 0.0

    def poll(self, *, is_stopping: bool) -> tuple[dict[str, Schema], list[DdsSource]]:
        """Return the new definitions by hash or ticket, and the writers that have got one."""
        now_s = time.monotonic()
        found = self._search(now_s)
        definitions = {}
        for each in found:
            self._naming.missing.pop(each, None)
            if each.type_hash:
                definitions[each.type_hash] = self._naming.definitions(each)[0]
        defined = [source for source, wanted in self._unknown.items() if wanted in found]
        for source in defined:
            self.remove(source)
            identity = source.definition.header.decode()
            profile = source.endpoint.profile
            source.definition = self._naming.writer_type(
                profile.topic, profile.type_name, profile.type_hash
            )
            if identity:
                definitions[identity] = source.definition.schema
        for source in list(self.expected):
            if is_stopping or not self._may_arrive(source, now_s):
                self.expected.remove(source)
                self._naming.warn_of_bytes(source.endpoint.profile)
        self.due_s = now_s + (STEP_S if self.expected else IDLE_STEP_S)
        return definitions, defined

    def _wanted(self) -> set[TypeId]:
        return {*self._unknown.values(), *self._naming.missing}

    def _search(self, now_s: float) -> set[TypeId]:
        """Continue the searches of the files and the nodes, and return the types now known."""
        wanted = self._wanted()
        newest_s = max((each.found_at for each in self._unknown), default=-math.inf)
        if wanted and self._files.poll(newest_s, now_s):
            found = {each for each in wanted if self._naming.definitions(each)}
        else:
            found = {each for each in wanted if self._naming.is_verified(each)}
        self.service.request({each for each in wanted - found if each.type_hash}, now_s)
        return found

    def _may_arrive(self, source: DdsSource, now_s: float) -> bool:
        wanted = self._unknown[source]
        age_s = now_s - source.found_at
        if wanted in self.service.requested or self._files.covered_s < source.found_at:
            return age_s < PATIENCE_S
        return bool(wanted.type_hash) and age_s < SERVICE_DISCOVERY_S
