"""Turns the library's errors into a command's message and exit status."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

import click

from orderwire.base.extras import advice


@contextmanager
def reported_as(
    report: type[click.ClickException], *kinds: type[Exception], prefix: str = ""
) -> Iterator[None]:
    """Raise `report`, with the same message, in place of these kinds of error."""
    try:
        yield
    except kinds as error:
        raise report(f"{prefix}{error}") from None


def require_modules(*names: str, extra: str | None = None) -> None:
    """Raise click.UsageError, with the command that installs it, if a module is missing."""
    for name in names:
        if find_spec(name) is None:
            raise click.UsageError(str(advice(ModuleNotFoundError(name=name), extra)))
