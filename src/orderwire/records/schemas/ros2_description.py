"""The messages of ROS 2's service `type_description_interfaces/srv/GetTypeDescription`."""

from functools import cache
from typing import Any, Self

from orderwire.records.schemas.definitions import SEPARATOR, Fields, parse_idl, parse_msg, sections
from orderwire.records.schemas.fields import SchemaError
from orderwire.records.schemas.ros2 import Ros2Types
from orderwire.records.schemas.ros2_hash import described_fields, hash_of
from orderwire.records.schemas.ros2_text import Definition, msg_text, schema_of
from orderwire.records.schemas.schema import Schema

RESPONSE_BYTES_MAX = 1 << 20
_PACKAGE = "type_description_interfaces"
_REQUEST = Schema(
    f"{_PACKAGE}/srv/GetTypeDescription_Request",
    "cdr",
    "ros2msg",
    b"string type_name\nstring type_hash\nbool include_type_sources\n",
)


def encode_request(name: str, type_hash: str) -> bytes:
    """Return a request for a type's fields, without its source files."""
    return _REQUEST.encode({"type_name": name, "type_hash": type_hash})


class TypeDescription:
    """A type as a node describes it. Its methods raise `SchemaError`."""

    def __init__(self, described: Any) -> None:
        """Read the types in `described`, which is a decoded `TypeDescription`."""
        messages = [described["type_description"], *described["referenced_type_descriptions"]]
        self._types = {each["type_name"]: described_fields(each) for each in messages}
        self.name: str = messages[0]["type_name"]
        self.type_hash = hash_of(self._types)

    @classmethod
    def from_response(cls, payload: bytes) -> Self | None:
        """Decode the service's response. Return None if the node does not know the type."""
        if len(payload) > RESPONSE_BYTES_MAX:
            raise SchemaError(f"it has {len(payload)} bytes; the limit is {RESPONSE_BYTES_MAX}")
        response = _response().decode(payload)
        return cls(response["type_description"]) if response["successful"] else None

    def schema(self) -> Schema:
        """Return the definition as text, after checking that this text has the same hash."""
        types = {name: Definition(each, msg_text(name, each)) for name, each in self._types.items()}
        schema = schema_of(types)
        is_idl = schema.schema_encoding == "ros2idl"
        parsed: dict[str, Fields] = {}
        for name, text in sections(self.name, schema.definition.decode()):
            parsed |= parse_idl(text) if is_idl else parse_msg(name, text)
        if not parsed or hash_of(parsed) != self.type_hash:
            raise SchemaError(f"{self.name!r} cannot be written as a .msg or .idl file")
        return schema


@cache
def _response() -> Schema:
    parts = "TypeDescription", "TypeSource", "KeyValue"
    text = (
        "bool successful\nstring failure_reason\nTypeDescription type_description\n"
        "TypeSource[] type_sources\nKeyValue[] extra_information\n"
    )
    for part in parts:
        definition = Ros2Types().schema(f"{_PACKAGE}/msg/{part}").definition.decode()
        text += f"{SEPARATOR}MSG: {_PACKAGE}/{part}\n{definition}"
    return Schema(f"{_PACKAGE}/srv/GetTypeDescription_Response", "cdr", "ros2msg", text.encode())
