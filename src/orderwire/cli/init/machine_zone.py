"""The time zone that `orderwire init plant` writes."""

import os
from contextlib import suppress
from pathlib import Path

import click

from orderwire.base.zones import zone_named

LOCALTIME = Path("/etc/localtime")
TIMEZONE = Path("/etc/timezone")
"""Debian also has the name here, which helps if `LOCALTIME` is a copy and no link."""


def plant_zone(given: str | None) -> str:
    """Return the value of `--time-zone`, or else the IANA name of this machine's zone."""
    name = _machine_zone() if given is None else given
    try:
        zone_named(name)
    except ValueError:
        problem = "unknown time zone" if given is not None else "this machine has the unknown zone"
        raise click.UsageError(
            f"{problem} {name!r}; give --time-zone a name such as Europe/Berlin"
        ) from None
    return name


def _machine_zone() -> str:
    """Follow the C library, which uses UTC if nothing sets a zone."""
    stated = os.environ.get("TZ", str(LOCALTIME)).removeprefix(":")
    if stated == str(LOCALTIME):
        if not LOCALTIME.exists():
            return "UTC"
        with suppress(OSError):
            is_link = LOCALTIME.is_symlink()
            stated = str(LOCALTIME.readlink()) if is_link else TIMEZONE.read_text().strip()
    return stated.rpartition("zoneinfo/")[2].removeprefix("posix/") or "UTC"
