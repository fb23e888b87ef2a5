"""Command output: results go to stdout, progress to stderr."""

import json
import logging
import re
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click
import msgspec

if TYPE_CHECKING:
    from rich.console import Console

EXIT_GOOD = 0
EXIT_FAILED = 1
"""A violation was found, or the work failed."""

_CONTROLS = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    """Replace control characters by their JSON escapes, so that a terminal only displays them."""
    return _CONTROLS.sub(lambda found: json.dumps(found[0])[1:-1], text)


def printable(text: str) -> str:
    """Apply `escape_controls` to each line."""
    return "\n".join(map(escape_controls, text.split("\n")))


class _PrintableFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record))


def log_to_stderr(level: int | None = None) -> None:
    """Set up a server's log, in which the names that clients chose cannot control a terminal."""
    handler = logging.StreamHandler()
    handler.setFormatter(_PrintableFormatter("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(handlers=[handler], level=level)


def emit_json(result: Any) -> None:
    """Print one JSON object on stdout, and nothing else."""
    text = escape_controls(msgspec.json.encode(result).decode())
    if not text.isascii() and (sys.stdout.encoding or "").lower() not in ("utf-8", "utf8"):
        text = re.sub(r"[^\0-~]+", lambda found: json.dumps(found[0])[1:-1], text)
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def emit(text: str) -> None:
    """Print a line of the result on stdout."""
    click.echo(printable(text))


def listed(names: Sequence[str], most: int) -> str:
    """Name the first few, and count the others."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more:,} more" if more > 0 else "")


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return a line per row, with its cells in columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def progress(text: str) -> None:
    """Print a progress message on stderr."""
    click.echo(printable(text), err=True)


def plain_console(*, stderr: bool = False) -> "Console":
    """Return a console that prints text as written: no markup, emoji codes or escape sequences."""
    from rich.console import Console
    from rich.segment import Segment
    from rich.text import Text

    class PlainConsole(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(printable(text), **options)

        def render(self, renderable: Any, options: Any = None) -> Iterable[Segment]:
            if isinstance(renderable, Text) and printable(renderable.plain) != renderable.plain:
                renderable = Text(printable(renderable.plain), renderable.style, end=renderable.end)
            return super().render(renderable, options)

    return PlainConsole(stderr=stderr, markup=False, emoji=False, highlight=False)
