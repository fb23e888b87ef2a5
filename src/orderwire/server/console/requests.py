"""The parameters and responses of the console's JSON routes."""

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

import msgspec
from starlette.responses import Response

from orderwire.base import LocalProtocolError

T = TypeVar("T")
Index = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


class PageQuery(msgspec.Struct, kw_only=True):
    """A part of a list."""

    page: Index = 0
    size: Annotated[int, msgspec.Meta(ge=1, le=1_000)] = 25


def parse(values: Mapping[str, str], kind: type[T]) -> T:
    """Convert a request's parameters. Raises LocalProtocolError."""
    try:
        return msgspec.convert(dict(values), kind, strict=False)
    except msgspec.ValidationError as error:
        raise LocalProtocolError(f"invalid request: {error}") from None


def json_response(content: Any, status: int = 200, age_s: float = 0) -> Response:
    """Return a response. `age_s` is that of the snapshot from which it is taken."""
    headers = {"Age": str(int(age_s))}
    return Response(msgspec.json.encode(content), status, headers, "application/json")
