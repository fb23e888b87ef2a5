"""Read a TOML file whose keys are the options of a command."""

import difflib
import os
import re
import stat
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from orderwire.base.paths import is_url
from orderwire.base.text import decode_text
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand

BYTES_MAX = 1 << 20
CONFIG_PATH = "orderwire.config"
"""Key in `Context.meta` of the path of --config."""


class StoredOption(click.Option):
    """A hidden option that a file may still set, because an earlier `init` wrote its key."""


class ConfiguredCommand(SectionedCommand):
    """Adds --config. Every visible option falls back on the key of its name in that file."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._options = {
            key_of(option): option
            for option in self.params
            if isinstance(option, click.Option)
            and (not option.hidden or isinstance(option, StoredOption))
        }
        self._config = click.Option(
            ["--config"],
            type=click.Path(path_type=Path, dir_okay=False),
            is_eager=True,
            expose_value=False,
            callback=self._load,
            help="TOML file with these options as keys. The command line overrides it.",
        )
        self.params.append(self._config)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See `click.Command`."""
        with self._naming_sources(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """See `click.Command`."""
        with self._naming_sources(ctx):
            return self._run(ctx)

    def _run(self, ctx: click.Context) -> Any:
        return super().invoke(ctx)

    def _read(self, path: Path) -> dict[str, Any]:
        return parse_toml(path)

    def _load(self, context: click.Context, _option: click.Parameter, path: Path | None) -> None:
        context.meta[CONFIG_PATH] = path
        if path is not None and not context.resilient_parsing:
            values = read_config(path, self._options, self._read(path))
            context.default_map = {str(self._options[key].name): values[key] for key in values}

    @contextmanager
    def _naming_sources(self, context: click.Context) -> Iterator[None]:
        """Add to an error where the options that it mentions were set."""
        try:
            yield
        except click.UsageError as error:
            text = error.format_message()
            sources = [
                f"--{key} is set by {source}"
                for key in dict.fromkeys(re.findall(r"(?<![\w-])--([\w-]+)", text))
                if key in self._options and (source := self._source(context, key))
            ]
            path = context.meta.get(CONFIG_PATH)
            if isinstance(error, click.MissingParameter) and path is not None:
                sources.append(f"Pass it, or add its key to {path}")
            if sources:
                raise click.UsageError("\n".join([text, *sources]), context) from None
            raise

    def _source(self, context: click.Context, key: str) -> str | None:
        option = self._options[key]
        if context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE:
            return None
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
        for name in variables:
            if os.environ.get(name):
                return f"the environment variable {name}"
        if option.name in (context.default_map or ()):
            return f"the key {key!r} in {context.meta[CONFIG_PATH]}"
        return None


class TableOption(click.ParamType):  # type: ignore[type-arg, unused-ignore]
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


def read_config(
    path: Path, options: Mapping[str, click.Option], table: dict[str, Any] | None = None
) -> dict[str, Any]:
    """Return the file's values by key, as the command line would give them. Raises UsageError.

    `table` is the file's content, if it is already parsed. Any long name of an option is its key.
    """
    if table is None:
        table = parse_toml(path)
    keys = {name: key for key, option in options.items() for name in option.opts}
    values: dict[str, Any] = {}
    for written, value in table.items():
        if (key := keys.get(f"--{written.replace('_', '-')}")) is None:
            hint = "keys are the long options of --help-all, at the top level of the file"
            raise click.UsageError(f"{path}: {unknown_key(written, options, hint)}")
        if key in values:
            raise click.UsageError(f"{path}: key {key!r} is set twice; remove one")
        with reported_as(click.UsageError, ValueError, prefix=f"{path}: key {written!r}: "):
            values[key] = _value(options[key], value, path.parent)
    has_password = re.search(r"(password|secret|key\.pem|jaas\.config)=", repr(values))
    if has_password and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise click.UsageError(
            f"{path} contains a password and is accessible to other users; run chmod 600 on it"
        )
    return values


def parse_toml(path: Path) -> dict[str, Any]:
    """Return the file as written. Raises UsageError."""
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
    base = directory if isinstance(option.type, click.Path) else None
    if not option.multiple:
        return text_of(value, base)
    if isinstance(value, dict) and re.fullmatch(r"\w+=\w+", option.metavar or ""):
        return list(_pairs(value))
    return [
        option.type.from_table(item, directory)
        if isinstance(item, dict) and isinstance(option.type, TableOption)
        else text_of(item, base)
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
