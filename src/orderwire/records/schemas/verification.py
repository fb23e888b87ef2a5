"""Compares a stored definition with the type hash of the ROS 2 writer whose messages it is for."""

from functools import lru_cache

from orderwire.base.extras import optional_imports
from orderwire.records.schemas.fields import SchemaError
from orderwire.records.schemas.schema import Schema


@lru_cache(1_024)
def definition_hash(schema: Schema) -> str | None:
    """Return the type hash of a CDR schema, or None if it has no usable definition."""
    with optional_imports():
        from orderwire.records.schemas import cdr

    try:
        schema.decoder()
        return cdr.type_hash(schema.name, schema.schema_encoding, schema.definition)
    except SchemaError:
        return None
