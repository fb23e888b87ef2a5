"""The timeline of gaps, with a chain of causes above it."""

from collections.abc import Mapping
from importlib.resources import files
from typing import Any

from orderwire.audit.pages.timeline import timeline_page

_END = "</body>"


def causes_page(result: Mapping[str, Any]) -> str:
    """Return the page for the JSON object of `orderwire lake causes`, with each `row` as text."""
    chain = files("orderwire.audit.pages").joinpath("causes.html").read_text(encoding="utf-8")
    return timeline_page(result).replace(_END, chain + _END)
