"""Options of the form KEY=VALUE."""

from collections.abc import Sequence

import click


def pairs(texts: Sequence[str], option: str, *, secret: bool = False) -> dict[str, str]:
    """Split KEY=VALUE.  Raises click.UsageError."""
    found = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            shown = "has no '='" if secret else f"is {text!r}"
            raise click.UsageError(f"{option} {shown}; expected KEY=VALUE")
        found[key] = value
    return found
