"""Payload schemas (ROS 2, Protobuf, JSON Schema), and decoding to plain Python values."""

from orderwire.records.schemas.fields import FieldType, SchemaError
from orderwire.records.schemas.schema import Schema
from orderwire.records.schemas.values import json_text, jsonable

__all__ = ["FieldType", "Schema", "SchemaError", "json_text", "jsonable"]
