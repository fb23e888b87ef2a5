"""The JSON format of pydantic models. Only a program that has such a model imports this."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pydantic

_VERSION_MIN = (2, 11)
"""It added `by_name` to validation."""


class ModelFormat:
    """A model, or a union of models. Computed fields are not sent: readers compute them."""

    def __init__(self, kind: Any) -> None:
        """Build the type's pydantic adapter. Raises TypeError and NameError."""
        if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _VERSION_MIN:
            raise TypeError(f"pydantic {pydantic.VERSION} is too old; install 2.11 or later")
        try:
            self._adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(kind)
            self._adapter.rebuild()
        except pydantic.PydanticUserError as error:
            raise TypeError(error.message) from None
        self._by_alias = not _has_output_only_alias(self._adapter.core_schema)
        self.encode: Callable[[Any], bytes] = partial(
            self._adapter.dump_json, by_alias=self._by_alias, round_trip=True, warnings=False
        )
        self.decode: Callable[[bytes], Any] = partial(
            self._adapter.validate_json, by_alias=True, by_name=True
        )

    def json_schema(self) -> dict[str, Any]:
        """Describe the payloads."""
        from pydantic.json_schema import GenerateJsonSchema  # pydantic 1 lacks it

        class Generator(GenerateJsonSchema):
            def generate_inner(self, schema: Any) -> dict[str, Any]:
                if "computed_fields" in schema:
                    schema = schema | {"computed_fields": []}
                return super().generate_inner(schema)

            def decimal_schema(self, schema: Any) -> dict[str, Any]:
                return {"type": "string", "format": "decimal"}

            def json_schema(self, schema: Any) -> dict[str, Any]:
                return {"type": "string"}  # `round_trip` keeps a `Json` field as text

            def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Any:
                return {"title": "custom"}

        return self._adapter.json_schema(
            by_alias=self._by_alias, mode="serialization", schema_generator=Generator
        )


def _has_output_only_alias(node: Any) -> bool:
    """Return whether a core schema has a field that cannot be read under its written alias."""
    if isinstance(node, dict):
        alias = node.get("serialization_alias")
        if isinstance(alias, str) and alias != node.get("validation_alias"):
            return True
        return any(map(_has_output_only_alias, node.values()))
    return isinstance(node, list | tuple) and any(map(_has_output_only_alias, node))
