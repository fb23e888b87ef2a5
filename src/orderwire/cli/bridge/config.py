"""--config for the bridges, including `orderwire bridge --config FILE` of the systemd unit."""

from pathlib import Path
from typing import Any

import click

from orderwire.cli.options.config_file import ConfiguredCommand, parse_toml
from orderwire.cli.shell.running import END_WITH_INPUT

_SYSTEM = "system"
"""The key that names the subcommand."""
ANNOUNCES = "orderwire.bridge.announces"
"""Key in `Context.meta` of --json, which `up` gives every service."""


def _remember_json(context: click.Context, _option: click.Parameter, value: bool) -> None:
    context.meta[ANNOUNCES] = value


class BridgeCommand(ConfiguredCommand):
    """A subcommand of `orderwire bridge`."""

    def __init__(self, *arguments: Any, topic_signs: str = "", **settings: Any) -> None:
        """`topic_signs`: which of a space, `=`, `<` and `>` the system allows in topic names."""
        self.topic_signs = topic_signs
        flags = "--keep* --upload-on --upload-when --before --after --upload-kbit"
        sections = {"Black box and uplink": flags}
        settings["sections"] = sections | (settings.get("sections") or {})
        super().__init__(*arguments, **settings)
        flag = click.Option(
            ["--json"], is_flag=True, hidden=True, expose_value=False, callback=_remember_json
        )
        self.params.append(flag)
        END_WITH_INPUT(self)

    def _read(self, path: Path) -> dict[str, Any]:
        table = super()._read(path)
        if (system := table.pop(_SYSTEM, self.name)) != self.name:
            raise click.UsageError(
                f"{path} has {_SYSTEM} = {system!r}, but this is `bridge {self.name}`; run "
                f"`orderwire bridge --config {path}`"
            )
        return table


class BridgeGroup(click.Group):
    """Takes the subcommand from the file if the arguments begin with --config."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See `click.Group`."""
        if args and args[0].startswith("--config="):
            args = [*args[0].split("=", 1), *args[1:]]
        match args:
            case ["--config", path, system, *rest] if system in self.commands:
                args = [system, "--config", path, *rest]
            case ["--config", path, *_] if not ctx.resilient_parsing:
                args = [self.system_of(Path(path)), *args]
        return super().parse_args(ctx, args)

    def system_of(self, path: Path) -> str:
        """Return the subcommand that a file names. Raises click.UsageError."""
        system = parse_toml(path).get(_SYSTEM)
        if not isinstance(system, str) or system not in self.commands:
            found = "is missing" if system is None else f"is {system!r}"
            raise click.UsageError(
                f"{path}: key {_SYSTEM!r} {found}; expected one of {', '.join(self.commands)}, as "
                f'in {_SYSTEM} = "mqtt"'
            )
        return system
