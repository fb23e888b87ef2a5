"""Read a TOML file whose keys are the options of a command."""

import difflib
import re
import stat
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from orderwire.kernel.paths import is_url
from orderwire.kernel.text import decode_text

BYTES_MAX = 1 << 20


class Table(click.ParamType):  # type: ignore[type-arg, unused-ignore]
    """The type of an option that a file can give as `[[key]]` tables."""

    def from_table(self, table: dict[str, Any], directory: Path) -> Any:
        """Return a value for `convert`. Raises ValueError."""
        raise NotImplementedError


def key_of(option: click.Parameter) -> str:
    """Return an option's long name without the dashes."""
    return next(name for name in option.opts if name.startswith("--"))[2:]


def unknown_key(key: str, known: Mapping[str, object], otherwise: str) -> str:
    """Describe an unknown key and suggest the closest known one."""
    close = difflib.get_close_matches(key.lower().replace("_", "-"), known, 1)
    return f"unknown key {key!r}; " + (f"did you mean {close[0]!r}?" if close else otherwise)


def read_config(path: Path, options: Mapping[str, click.Option]) -> dict[str, Any]:
    """Return the file's values by key, as the command line would give them. Raises UsageError."""
    values: dict[str, Any] = {}
    for written, value in _parse(path).items():
        key = written.replace("_", "-")
        if key not in options:
            hint = "keys are the long options of --help, at the top level of the file"
            raise click.UsageError(f"{path}: {unknown_key(written, options, hint)}")
        if key in values:
            raise click.UsageError(f"{path}: key {key!r} is set twice; remove one")
        try:
            values[key] = _value(options[key], value, path.parent)
        except ValueError as error:
            raise click.UsageError(f"{path}: key {written!r}: {error}") from None
    has_password = re.search(r"(password|secret|key\.pem|jaas\.config)=", repr(values))
    if has_password and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise click.UsageError(
            f"{path} contains a password and is accessible to other users; run chmod 600 on it"
        )
    return values


def _parse(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise click.UsageError(f"cannot read --config {path}: {error.strerror}") from None
    if len(data) > BYTES_MAX:
        raise click.UsageError(f"{path} exceeds the limit of {BYTES_MAX} bytes")
    text = decode_text(data, str(path), click.UsageError)
    try:
        return tomllib.loads(text, parse_float=str)  # so that `rack = 1.10` keeps its zero
    except (ValueError, RecursionError) as error:  # the line is not quoted: it may hold a password
        raise click.UsageError(
            f'{path} is not valid TOML: {error}; write key = "value", with plain spaces and quotes'
        ) from None


def _value(option: click.Option, value: Any, directory: Path) -> Any:
    if not option.multiple:
        return text_of(value, directory if isinstance(option.type, click.Path) else None)
    if isinstance(value, dict) and re.fullmatch(r"\w+=\w+", option.metavar or ""):
        return list(_pairs(value))
    return [
        option.type.from_table(item, directory)
        if isinstance(item, dict) and isinstance(option.type, Table)
        else text_of(item)
        for item in (value if isinstance(value, list) else [value])
    ]


def text_of(value: Any, directory: Path | None = None) -> str:
    """Spell a scalar as on the command line; a path if `directory` is given. Raises ValueError."""
    if isinstance(value, dict | list):
        found = "a table" if isinstance(value, dict) else "a list"
        raise ValueError(f"found {found}; expected one string, number or boolean")
    text = str(value).lower() if isinstance(value, bool) else str(value)
    if not text:
        raise ValueError("a value is empty; fill it in or remove its key")
    if re.search(r"[\x00-\x1f]", text):
        raise ValueError("a value has a control character; put text with backslashes in '…'")
    if directory is None or is_url(text):
        return text
    try:
        return str(directory / Path(text).expanduser())
    except RuntimeError:
        raise ValueError(f"{text!r} starts with an unknown home directory") from None


def _pairs(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield KEY=VALUE. TOML reads an unquoted `retention.ms` as nested tables."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _pairs(value, f"{prefix}{key}.")
        else:
            items = value if isinstance(value, list) else [value]
            yield f"{prefix}{key}={','.join(map(text_of, items))}"
