"""Schemas from a registry with Confluent's REST interface."""

import base64
import binascii
import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, TypeVar
from uuid import UUID

from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError

from orderwire.pipeline.decoding.encodings.readers import unnamed_schema
from orderwire.pipeline.errors import OptionError, RegistryUnavailableError
from orderwire.records.schemas import Schema, SchemaError

TIMEOUT_SECONDS = 30
_ABSENT = range(40400, 40500)
"""A registry's own codes for an unknown subject or schema. A wrong URL gives a plain 404."""
_NUMBERS = re.compile(r"timeout|max\.retries|retries\..*|cache\..*")
_FORMAT = "serialized"
_Result = TypeVar("_Result")


class Registry:
    """A client that distinguishes an unknown schema from a registry that does not work."""

    def __init__(self, settings: Mapping[str, Any] | str) -> None:
        given = self._settings = {"url": settings} if isinstance(settings, str) else dict(settings)
        config = {name.removeprefix("schema.registry."): value for name, value in given.items()}
        config.pop("basic.auth.credentials.source", None)  # only the Java client needs it
        self.url = re.sub(r"(?<=//)[^/,]*@", "", str(config.get("url")))
        if not re.match("https?://", self.url):
            raise OptionError(
                "the schema registry needs a URL that starts with http:// or https://"
            )
        try:
            numbers = {
                n: int(v) for n, v in config.items() if _NUMBERS.fullmatch(n) and isinstance(v, str)
            }
            self._client = SchemaRegistryClient({"timeout": TIMEOUT_SECONDS} | config | numbers)
        except (ValueError, TypeError, OSError) as error:
            raise OptionError(
                f"invalid settings for the schema registry {self.url}: {error}"
            ) from None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings: a task of the data source makes its own connection."""
        return Registry, (self._settings,)

    def close(self) -> None:
        """Close the connections."""
        self._client.__exit__()  # type: ignore[no-untyped-call]

    def has_subject(self, subject: str) -> bool:
        """Return whether the registry has a subject. Raises SchemaLookupError."""
        # Only the request for a single version searches the other contexts.
        lookups = self._client.get_versions, self._client.get_latest_version
        return any(self._request(partial(get, subject)) is not None for get in lookups)

    def schema(self, key: int | bytes, subject: str = "") -> Schema:
        """Return the schema of an id or a GUID, with all that it refers to.

        An id is unique only within a context, which the registry finds by the subject. If it has
        no such subject, as with another naming strategy, the id is one of the default context.

        Raises:
            SchemaError: The registry has no such schema, or the schema is invalid.
            SchemaLookupError: The registry did not answer, or refused.
        """
        client = self._client
        shown = key if isinstance(key, int) else str(UUID(bytes=key))
        get: Any = client.get_schema if isinstance(key, int) else client.get_schema_by_guid
        root = None
        if subject and isinstance(key, int):
            root = self._request(lambda: get(shown, subject, fmt=_FORMAT))
            # The client may also have cached it as the default context's.
            client.clear_caches()  # type: ignore[no-untyped-call]
        if (root := root or self._request(lambda: get(shown, fmt=_FORMAT))) is None:
            raise SchemaError(f"the registry {self.url} has no schema {shown}")
        texts: dict[str, str] = {}
        self._add_references(root, texts, set())
        texts[f"schema-{shown}.proto"] = root.schema_str
        match root.schema_type or "AVRO":
            case "AVRO":
                return unnamed_schema("avro", f"[{','.join(texts.values())}]".encode())
            case "PROTOBUF":
                return unnamed_schema("protobuf", _descriptor_set(texts))
            case "JSON":
                return unnamed_schema("json", _bundled(texts))
        raise SchemaError(f"schema {shown} has the unsupported type {root.schema_type}")

    def _add_references(self, schema: Any, texts: dict[str, str], seen: set[str]) -> None:
        for each in schema.references or ():
            if each.name not in seen:
                seen.add(each.name)
                # The schema may refer to a version that was deleted since.
                get = partial(
                    self._client.get_version, each.subject, each.version, deleted=True, fmt=_FORMAT
                )
                found: Any = self._request(get, required=True)
                self._add_references(found.schema, texts, seen)
                texts[each.name] = found.schema.schema_str

    def _request(self, send: Callable[[], _Result], *, required: bool = False) -> _Result | None:
        try:
            return send()
        except Exception as error:  # the client passes on those of its HTTP library
            if not required and isinstance(error, SchemaRegistryError) and self._lacks(error):
                return None
            raise RegistryUnavailableError(
                f"the schema registry {self.url} failed: {str(error) or repr(error)}. Check "
                "its URL and --schema-registry-config, and run again; no record was skipped"
            ) from None

    def _lacks(self, error: SchemaRegistryError) -> bool:
        """Return whether an error means that a working registry lacks the subject or schema.

        Corrupt bytes can name an id out of range, or a GUID, for which there is no route.
        """
        if error.error_code in _ABSENT or error.http_status_code != HTTPStatus.NOT_FOUND:
            return error.error_code in _ABSENT
        try:
            self._client.get_schema(0)
        except Exception as probed:
            return getattr(probed, "error_code", None) in _ABSENT
        return True


def _descriptor_set(texts: Mapping[str, str]) -> bytes:
    from orderwire.pipeline.decoding.encodings import proto_files

    try:
        files = {name: base64.b64decode(text, validate=True) for name, text in texts.items()}
    except (binascii.Error, ValueError):  # some registries ignore the requested format
        return proto_files.from_texts(texts)
    return proto_files.from_descriptors(files)


def _bundled(texts: Mapping[str, str]) -> bytes:
    """Join JSON Schemas, of which the last refers to the others by these names."""
    places = {name: f"#/$defs/{at}" for at, name in enumerate(texts)}

    def relocated(own: str, node: dict[str, Any]) -> dict[str, Any]:
        if isinstance(target := node.get("$ref"), str):
            name, _, pointer = target.partition("#")
            node["$ref"] = places.get(name or own, name) + pointer
        return node

    try:
        parts = [
            json.loads(text, object_hook=partial(relocated, name)) for name, text in texts.items()
        ]
    except (ValueError, RecursionError):  # types are then inferred
        return b"{}"
    root = {"$ref": list(places.values())[-1], "$defs": dict(enumerate(parts))}
    return json.dumps(root).encode()
