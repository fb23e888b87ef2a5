"""One self-contained HTML page with a timeline of gaps per source and topic."""

import json
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

_DATA = "{{data}}"


def timeline_page(result: Mapping[str, Any]) -> str:
    """Return the page for the JSON object of `orderwire lake gaps`."""
    template = files("orderwire.audit.pages").joinpath("timeline.html").read_text(encoding="utf-8")
    data = json.dumps(result, separators=(",", ":"))
    return template.replace(_DATA, data.replace("<", "\\u003c"))  # no name can end the element
