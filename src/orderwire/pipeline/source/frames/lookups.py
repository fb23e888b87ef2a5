"""The schemas that records name, for tasks that have no driver to look them up."""

import pickle
import uuid
from collections.abc import Collection
from contextlib import closing
from dataclasses import dataclass, field
from functools import lru_cache

from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.log.outages import despite_outages
from orderwire.records.schemas import Schema

QUERIES_MAX = 16
"""A worker remembers the schemas of this many queries."""


@dataclass
class FoundSchemas:
    """The arguments `schemas` and `key_defaults` of a `Decoding`."""

    schemas: dict[SchemaReference, Schema | str] = field(default_factory=dict)
    key_defaults: dict[str, str] = field(default_factory=dict)


@lru_cache(QUERIES_MAX)
def _found_by(_query: uuid.UUID) -> FoundSchemas:
    return FoundSchemas()


class SchemaLookups:
    """Carries the schema files to the executors. They connect only for a schema that is new."""

    def __init__(self, sources: SchemaSources) -> None:
        self._query = uuid.uuid4()
        self._sources = pickle.dumps(sources)

    @property
    def found(self) -> FoundSchemas:
        """The schemas that this process has looked up."""
        return _found_by(self._query)

    def forget_failures(self) -> None:
        """Look unknown ids up again; a registry may have them by now."""
        schemas = self.found.schemas
        for reference in [each for each in schemas if isinstance(schemas[each], str)]:
            del schemas[reference]

    def look_up(self, missing: Collection[SchemaReference], outage_s: float) -> None:
        """Look up missing schemas, and add them to `found`. Raises SchemaLookupError.

        It waits up to `outage_s` for the log.
        """

        def attempt() -> None:
            with closing(pickle.loads(self._sources)) as sources:
                sources.key_defaults = self.found.key_defaults
                sources.look_up(missing)
            self.found.schemas.update(sources.known)
            self.found.key_defaults.update(sources.key_defaults)

        despite_outages(attempt, outage_s)
