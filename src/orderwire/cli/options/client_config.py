"""--client-config: the TLS and SASL settings of commands that read or write topics."""

import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING

import click

from orderwire.base.text import decode_text
from orderwire.cli.options.protection import FILE

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.named_source import Named


def read_properties(
    context: click.Context, option: click.Parameter, path: Path | None
) -> dict[str, str]:
    """Read a client's settings.  Raises click.UsageError."""
    if path is None:
        return {}
    text = decode_text(path.read_bytes(), f"{option.opts[0]} {path}", click.UsageError)
    found = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if setting := re.fullmatch(r"([\w.-]+)\s*=\s*(.*)", line):
            found[setting[1]] = setting[2]
        elif line and line[0] != "#":  # not quoted, because it may hold a password
            raise click.UsageError(f"{option.opts[0]} {path}, line {number}: expected KEY=VALUE")
    others = path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if others and any(
        key.endswith(("password", "jaas.config", "user.info", "secret", "token")) for key in found
    ):
        raise click.UsageError(
            f"{option.opts[0]} {path} contains a password and is accessible to other users: run "
            "chmod 600 on it",
            context,
        )
    return found


CLIENT_CONFIG = click.option(
    "--client-config",
    type=FILE,
    callback=read_properties,
    help="File of librdkafka KEY=VALUE properties, such as TLS and SASL settings.",
)


def named(source: str, client_config: dict[str, str]) -> "Named":
    """Resolve a SOURCE. A topic is read with these client settings. Raises TraceError."""
    from orderwire.pipeline.analysis.named_source import named_source

    return named_source(source, client_config)
