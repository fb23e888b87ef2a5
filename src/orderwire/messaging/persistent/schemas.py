"""Gives samples from the log their schemas, without blocking the event loop."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from msgspec.structs import force_setattr

from orderwire.kafka.clients.reader import KafkaReader
from orderwire.messaging.samples import Sample
from orderwire.records.records import TYPE_HASH_HEADER
from orderwire.records.schema_topic import (
    SCHEMAS_TOPIC,
    Awaited,
    LogSchemas,
    awaited_by,
    reference_of,
)
from orderwire.records.schemas import Schema
from orderwire.spool.upload.brokers import Brokers

_LOG = logging.getLogger(__name__)

RECHECK_S = 30.0
"""A schema that could not be read is requested again after this time."""


class SchemaResolver:
    """One reader's schemas. While `pending`, fetched samples must not be delivered."""

    def __init__(self, brokers: Brokers, call: Callable[..., "asyncio.Future[Any]"]) -> None:
        """`call` runs a function in a worker thread."""
        self.pending: dict[str, list[Sample]] = {}
        """By schema id, the samples that wait for that schema."""
        self._log = LogSchemas(lambda: brokers.client(KafkaReader, {}))
        self._call = call
        self._header = b""
        """The last schema header that was resolved. `_schema` is its result."""
        self._schema: Schema | None = None
        self._warned = False

    def attach(self, sample: Sample, header: bytes) -> None:
        """Set a new sample's schema now, or after the next `request`."""
        if header != self._header:
            if (schema_id := reference_of(header)) is None:
                return
            if (schema := self._log.known.get(schema_id)) is None:
                if self._log.needs_request(schema_id):
                    self.pending.setdefault(schema_id, []).append(sample)
                return
            if awaited := _awaited(sample, schema):
                force_setattr(sample, "schema", self._log.late.get(awaited, schema))
                if awaited not in self._log.late and awaited not in self._log.undefined:
                    self.pending.setdefault(schema_id, []).append(sample)
                return
            self._header, self._schema = header, schema
        force_setattr(sample, "schema", self._schema)

    def request(self) -> None:
        """Start reading the pending schemas."""
        if self.pending:
            pending = {schema_id: list(samples) for schema_id, samples in self.pending.items()}
            self._call(self._load, pending).add_done_callback(self._loaded)

    def _load(self, pending: dict[str, list[Sample]]) -> None:
        log = self._log
        if unknown := pending.keys() - log.known.keys():
            log.load(unknown)
        pairs = ((each, log.known.get(name)) for name in pending for each in pending[name])
        log.load_late(filter(None, (_awaited(*pair) for pair in pairs)))

    def _loaded(self, done: "asyncio.Future[Any]") -> None:
        error = None if done.cancelled() else done.exception()
        pending, self.pending = self.pending, {}
        for schema_id, samples in pending.items():
            if (schema := self._log.known.get(schema_id)) is not None:
                self._attach_loaded(samples, schema, done.get_loop())
                continue
            self._log.missing.add(schema_id)
            done.get_loop().call_later(RECHECK_S, self._log.missing.discard, schema_id)
            if not self._warned:
                self._warned = True
                _LOG.warning(
                    "samples of %r are delivered without their schema %s: %s",
                    samples[0].topic,
                    schema_id,
                    error or f"{SCHEMAS_TOPIC} lacks it, or this client may not read that topic",
                )

    def _attach_loaded(
        self, samples: list[Sample], schema: Schema, loop: asyncio.AbstractEventLoop
    ) -> None:
        undefined = set()
        for sample in samples:
            awaited = _awaited(sample, schema)
            late = self._log.late.get(awaited) if awaited else schema
            force_setattr(sample, "schema", late or schema)
            if awaited and late is None:
                undefined.add(awaited)
        if undefined:
            self._log.undefined |= undefined
            loop.call_later(RECHECK_S, self._log.undefined.difference_update, undefined)


def _awaited(sample: Sample, schema: Schema | None) -> Awaited | None:
    return awaited_by(schema, sample.headers.get(TYPE_HASH_HEADER))
