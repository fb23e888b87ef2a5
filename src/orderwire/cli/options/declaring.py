"""Declares a group of options once, and collects their values."""

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

import click
import msgspec

Decorator: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]
_Values = TypeVar("_Values", bound=msgspec.Struct)


def combined(*options: Decorator) -> Decorator:
    """Return one decorator that adds these options, in this order."""

    def add(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def taken(kind: type[_Values], given: dict[str, Any]) -> _Values:
    """Remove the fields of `kind` from a command's arguments, and return them."""
    return kind(**{name: given.pop(name) for name in kind.__struct_fields__ if name in given})


def json_option(help: str = "Print JSON.") -> Decorator:
    """Return --json, which the command receives as `as_json`."""
    return click.option("--json", "as_json", is_flag=True, help=help)
