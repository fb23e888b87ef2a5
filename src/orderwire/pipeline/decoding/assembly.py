"""Builds a decoder from the user's options, for an ingest and for the Spark source."""

from collections.abc import Mapping
from dataclasses import replace
from pkgutil import resolve_name
from typing import TypeVar

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.declarations import declared_kind
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.formats import FORMATS
from orderwire.pipeline.decoding.formats.base import PayloadFormat
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.errors import OptionError

_Decoding = TypeVar("_Decoding", bound=Decoding)


def format_of(options: PayloadOptions) -> type[PayloadFormat]:
    """Import the format of checked options."""
    found: type[PayloadFormat] = resolve_name(FORMATS[options.payload_format].implementation)
    return found


def schema_sources(options: PayloadOptions, client: Mapping[str, str]) -> SchemaSources:
    """Read the schema files. The caller closes the result. Raises OptionError."""
    return SchemaSources(
        client,
        options.schema_registry,
        options.schema_file,
        options.key_schema_file,
        message_type=options.message_type or "",
        unframed=options.unframed,
        decode_keys=options.decode_keys,
        types=options.types,
    )


def declarations(options: PayloadOptions) -> Kind:
    """Return the declared fields, and how their values are written. Raises OptionError."""
    return format_of(options).with_options(declared_kind(options), options)


def initial_kind(options: PayloadOptions, known: Kind) -> Kind:
    """Return the type to start with, given the declared and stored fields. Raises OptionError."""
    kind = format_of(options).with_defaults(known)
    if options.declared_only:
        kind = kinds.declared_part(kind)
        if not kind.fields:
            raise OptionError("decoding only the declared fields needs a schema")
    return kind


def configured(plain: _Decoding, options: PayloadOptions, sources: SchemaSources) -> _Decoding:
    """Make a decoding read the options' format."""
    chosen = format_of(options)
    return replace(
        plain,
        format=chosen,
        declared_only=options.declared_only,
        value_framing=sources.value_framing,
        extra=(*chosen.extra_columns, *plain.extra),
    )


def without_table(options: PayloadOptions, sources: SchemaSources) -> Decoding:
    """Return a decoding that starts from the declared fields only. Raises OptionError."""
    kind = initial_kind(options, kinds.declare(kinds.EMPTY, declarations(options)))
    plain = Decoding(kind, key_framing=sources.key_framing("", upsert=False))
    return configured(plain, options, sources)
