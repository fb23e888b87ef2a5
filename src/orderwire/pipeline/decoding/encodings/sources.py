"""Where the driver finds the schemas that records name: files, a registry, or the log."""

import copy
import json
import logging
import math
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Any

from orderwire.base.extras import optional_imports
from orderwire.base.text import decode_text
from orderwire.pipeline.decoding.encodings.framing import Framing, SchemaReference
from orderwire.pipeline.decoding.encodings.keys import defaults_of
from orderwire.pipeline.decoding.encodings.readers import reader_of, unnamed_schema
from orderwire.pipeline.decoding.encodings.ros2_types import SUFFIXES, SuppliedTypes, paths_of
from orderwire.pipeline.decoding.options import SchemaFiles, TypeFiles
from orderwire.pipeline.decoding.remembered import KeyDecoding
from orderwire.pipeline.errors import OptionError, SchemaLogUnavailableError
from orderwire.pipeline.log.kafka_client import access_error
from orderwire.records.records import (
    SCHEMA_HEADER,
    TYPE_HASH_HEADER,
    TYPE_TICKET,
    TYPE_VERIFIED,
)
from orderwire.records.schema_topic import Awaited, LogSchemas, awaited_by
from orderwire.records.schemas import Schema, SchemaError

_LOG = logging.getLogger(__name__)
_AVRO_TYPES = ("record", "error", "enum", "fixed")
RECHECK_S = 2.0
RECHECK_RATIO = 20
"""A missing definition is looked up again after this time, or this multiple of the last reading."""


class _LateDefinitions:
    """Limits how often the log is read for missing definitions. An ingest's tables share it."""

    def __init__(self, log: LogSchemas) -> None:
        self._log = log
        self._recheck_at = -math.inf

    def load(self, awaited: Iterable[Awaited]) -> None:
        """As `LogSchemas.load_late`."""
        if wanted := self._log.unsought(awaited):
            began_s = time.monotonic()
            self._log.load_late(wanted)
            now_s = time.monotonic()
            self._recheck_at = now_s + max(RECHECK_S, RECHECK_RATIO * (now_s - began_s))

    def forget_undefined(self) -> None:
        """Let `load` look for the missing definitions again, unless it has just done so."""
        if time.monotonic() >= self._recheck_at:
            self._log.undefined.clear()


_SHARED = Lock()
"""Guards what the results of `for_table` share, because their tables work in several threads."""


class SchemaSources:
    """Looks schemas up for one ingest. Raises OptionError for unusable arguments."""

    def __init__(
        self,
        client: Mapping[str, str],
        registry: Mapping[str, Any] | str | None = None,
        value_files: SchemaFiles | None = None,
        key_files: SchemaFiles | None = None,
        *,
        message_type: str = "",
        unframed: bool = False,
        decode_keys: bool = False,
        types: TypeFiles = (),
    ) -> None:
        self.known: dict[SchemaReference, Schema | str] = {}
        """The schema of each reference that was looked up, or the reason why there is none."""
        self._log = LogSchemas(client)
        self._late = _LateDefinitions(self._log)
        self._has_log = bool(client)
        self._servers = client.get("bootstrap.servers", "")
        self._unframed = unframed
        self._decode_keys = decode_keys
        values = _by_id(value_files)
        ros2 = {key: file for key, file in values.items() if file.suffix.lower() in SUFFIXES}
        self._types = SuppliedTypes([*paths_of(types), *ros2.values()])
        self._files = {
            "value": {k: _read(file, message_type) for k, file in values.items() if k not in ros2},
            "key": {key: _read(file, "") for key, file in _by_id(key_files).items()},
        }
        """For values and for keys, the schema by id. That of None is for any other id."""
        for key, file in ros2.items():
            if unframed or key is not None:  # otherwise the records name their types
                self._files["value"][key] = self._types.of_file(file, message_type)
        self._keyed: set[str] = set()
        """The Kafka topics whose keys are decoded because they have a subject in the registry."""
        self._keys_unframed = unframed
        self.key_defaults: dict[str, str] = {}
        """See `KeyDecoding.defaults`."""
        self._guessed: set[SchemaReference] = set()
        """The references that were given the schema file without an id."""
        if unframed and (
            registry or set(self._files["value"]) != {None} or set(self._files["key"]) - {None}
        ):
            raise OptionError(
                "unframed records need one schema file without an id, and no registry"
            )
        if (
            message_type
            and not ros2
            and not any(each.name for each in self._files["value"].values())
        ):
            raise OptionError("a message type needs a Protobuf schema file")
        if decode_keys and not registry and not key_files:
            raise OptionError("decoding keys needs a schema registry or a key schema file")
        self._registry = None
        if registry:
            with optional_imports():
                from orderwire.pipeline.decoding.encodings.registry import Registry

            self._registry = Registry(registry)

    def for_table(self) -> "SchemaSources":
        """Return the same sources with an empty `known`, so that tasks get only what they need."""
        own = copy.copy(self)
        own.known = {}
        return own

    def close(self) -> None:
        """Close the connection to the registry."""
        if self._registry:
            self._registry.close()

    @property
    def value_framing(self) -> Framing:
        """How values name their schemas."""
        if not (self._registry or self._files["value"]):
            return ""
        return "unframed" if self._unframed else "confluent"

    @property
    def key_decoding(self) -> KeyDecoding:
        """The settings for decoding keys, which `resume` needs in a later run."""
        files = {"" if key is None else str(key): each for key, each in self._files["key"].items()}
        unframed = self._keys_unframed and bool(files)
        topics = tuple(sorted(self._keyed))
        return KeyDecoding(self._decode_keys, topics, files, unframed, dict(self.key_defaults))

    def resume(self, earlier: KeyDecoding) -> None:
        """Continue to decode the keys that an earlier run has decoded."""
        files = {int(key) if key else None: each for key, each in earlier.files.items()}
        if self._decode_keys and self._registry and not earlier.requested:
            files.pop(None, None)  # it would override the registry
        elif files and not self._files["key"]:
            self._keys_unframed = earlier.unframed
        self._files["key"] = files | self._files["key"]
        self._decode_keys |= earlier.requested
        self._keyed.update(earlier.topics)
        self.key_defaults |= earlier.defaults

    def key_framing(self, topic: str, *, upsert: bool) -> Framing:
        """Upserts decode the keys that have a subject, because their bytes change with its id."""
        if self._files["key"]:
            return "unframed" if self._keys_unframed else "confluent"
        wanted = self._decode_keys or topic in self._keyed
        if not self._registry:
            if wanted and upsert:
                raise OptionError(
                    f"the table compares the decoded keys of {topic}, so without their schemas a "
                    "key could get two rows; pass --schema-registry or --key-schema-file"
                )
            return ""
        if not wanted and upsert and (wanted := self._registry.has_subject(f"{topic}-key")):
            self._keyed.add(topic)
        return "confluent" if wanted else ""

    def add_logged(self, schemas: Iterable[Schema]) -> None:
        """Take the schemas of records that do not come from the log, such as those of a bag."""
        for schema in schemas:
            self._log.known[schema.id] = schema
            self.known[SchemaReference("log", schema.id)] = schema

    def forget_failures(self) -> None:
        """Look unknown ids up again; a registry may have them by now."""
        self.known = {
            key: each
            for key, each in self.known.items()
            if isinstance(each, Schema) and not awaited_by(each, key.type_hash.encode())
        }
        with _SHARED:
            self._late.forget_undefined()

    def awaited_by(self, headers: Mapping[str, bytes | None]) -> Awaited | None:
        """Return which definition a record with these headers awaits. Raises SchemaLookupError."""
        with _SHARED, _reading_log():
            logged = self._log.of_header(headers.get(SCHEMA_HEADER))
        return awaited_by(logged, headers.get(TYPE_HASH_HEADER))

    def arrived(self, awaited: Collection[Awaited]) -> set[Awaited]:
        """Return which of these definitions the log has by now. Raises SchemaLookupError."""
        self._late.forget_undefined()
        with _reading_log():
            self._late.load(awaited)
        return self._log.late.keys() & awaited

    def look_up(self, references: Iterable[SchemaReference]) -> None:
        """Look up these references, and add the results to `known`.

        Raises SchemaLookupError if a source does not respond, and TopicAccessError.
        """
        with _SHARED:
            self._look_up(references)

    def _look_up(self, references: Iterable[SchemaReference]) -> None:
        ordered = sorted(references, key=lambda each: (len(each.text), each.text))
        ids = [each.id for each in ordered if isinstance(each.id, str)]
        if unknown := list(filter(self._log.needs_request, ids)):
            with _reading_log():
                self._log.load(unknown)
        if self._log.denied and not self._log.known.keys() >= set(ids):
            raise access_error(max(self._log.denied), self._servers)
        if self._has_log:
            with _reading_log():
                self._late.load(filter(None, map(self._awaited, ordered)))
        for reference in ordered:
            try:
                self.known[reference] = schema = self._find(reference)
            except SchemaError as error:
                self.known[reference] = str(error)
                continue
            if reference.place == "key" and schema.encoding == "avro":
                with suppress(SchemaError):  # the keys are then not decoded
                    self.key_defaults = defaults_of(reader_of(schema)) | self.key_defaults

    def _awaited(self, reference: SchemaReference) -> Awaited | None:
        logged = self._log.known.get(reference.id) if isinstance(reference.id, str) else None
        return awaited_by(logged, reference.type_hash.encode())

    def _find(self, reference: SchemaReference) -> Schema:
        place, key, topic, type_hash = reference
        if isinstance(key, str):
            found = self._log.known.get(key)
            if found is None:
                raise SchemaError(f"the log has no definition of schema {key}")
            if found.encoding != "cdr" or type_hash.encode() == TYPE_VERIFIED:
                return found
            if awaited := self._awaited(reference):
                found = self._log.late.get(awaited, found)
            if type_hash and not type_hash.startswith(TYPE_TICKET):
                return self._types.with_hash(found, type_hash)
            preferred, *fallbacks = self._types.candidates(found) or [found]
            for number, other in enumerate(fallbacks, 1):
                self.known[reference.fallback(number)] = other
            return preferred
        files = self._files[place]
        if not isinstance(key, bytes) and key in files:
            return files[key]
        if self._registry and key is not None and None not in files:
            return self._registry.schema(key, topic and f"{topic}-{place}")
        shown = reference.text
        if None not in files:
            raise SchemaError(f"there is no schema file for id {shown}")
        others = (each.place == place and each.id != key for each in self._guessed)
        if files[None].encoding == "avro" and any(others):
            _LOG.warning(
                "%ss have several schema ids, now also %s, but one Avro schema file; a record is "
                "only read correctly with its writer's schema, so give each as ID=FILE",
                *(place, shown),
            )
        self._guessed.add(reference)
        return files[None]


@contextmanager
def _reading_log() -> Iterator[None]:
    try:
        yield
    except SchemaError as error:
        raise SchemaLogUnavailableError(f"{error}; no record was skipped") from None


def _by_id(files: SchemaFiles | None) -> dict[int | None, Path]:
    by_id = files if isinstance(files, Mapping) else {} if files is None else {None: files}
    return {key if key is None else int(key): Path(file) for key, file in by_id.items()}


def _read(path: Path, message_type: str) -> Schema:
    try:
        content = path.read_bytes()
        suffix = path.suffix.lower()
        if suffix in (".avsc", ".json"):
            schema = _json_file(path)
        else:
            from orderwire.pipeline.decoding.encodings import proto_files

            definition = proto_files.from_path(path) if suffix == ".proto" else content
            schema = Schema(message_type, "protobuf", "protobuf", definition)
        reader_of(schema)
    except OSError as error:
        raise OptionError(f"cannot read the schema file {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise OptionError(
            f"schema file {path}: {error}. Expected Avro (.avsc), JSON Schema (.json), Protobuf "
            "(.proto), a descriptor set, or for values ROS 2 (.msg, .idl)"
        ) from None
    return schema


def _json_file(path: Path) -> Schema:
    document = _parsed(path)
    if path.suffix.lower() == ".avsc" or (
        isinstance(document, dict) and document.get("type") in _AVRO_TYPES
    ):
        return _avro_file(path, document)
    if not isinstance(document, dict):
        raise SchemaError("a JSON Schema is an object")
    return unnamed_schema("json", json.dumps(document).encode())


def _parsed(path: Path) -> Any:
    return json.loads(decode_text(path.read_bytes(), str(path), SchemaError))


def _avro_file(path: Path, document: Any) -> Schema:
    """Take the named types that a file lacks from the other `.avsc` files in its folder."""
    from orderwire.pipeline.decoding.encodings import avro

    def siblings() -> Iterable[Any]:
        for other in sorted(set(path.parent.glob("*.avsc")) - {path}):
            try:
                yield _parsed(other)
            except (OSError, ValueError):
                continue

    return unnamed_schema("avro", avro.with_dependencies(document, siblings()))
