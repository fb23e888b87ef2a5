"""Payload schemas (ROS 2, Protobuf, JSON Schema), and decoding to plain Python values."""

from orderwire.schemas.fields import FieldType, SchemaError
from orderwire.schemas.schema import Schema
from orderwire.schemas.values import json_text, jsonable

__all__ = ["FieldType", "Schema", "SchemaError", "json_text", "jsonable"]
