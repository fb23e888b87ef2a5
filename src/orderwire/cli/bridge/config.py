"""--config for the bridges, including `orderwire bridge --config FILE` of the systemd unit."""

from pathlib import Path
from typing import Any

import click

from orderwire.cli.options.config_file import ConfiguredCommand, parse_toml

_SYSTEM = "system"
"""The key that names the subcommand."""
ANNOUNCES = "orderwire.bridge.announces"
IS_TIED = "orderwire.bridge.is_tied"
"""Keys in `Context.meta` of --json and --end-with-input, which `up` gives every service."""


def _service_flag(flag: str, key: str) -> click.Option:
    def remember(context: click.Context, _option: click.Parameter, value: bool) -> None:
        context.meta[key] = value

    return click.Option([flag], is_flag=True, hidden=True, expose_value=False, callback=remember)


class BridgeCommand(ConfiguredCommand):
    """A subcommand of `orderwire bridge`."""

    def __init__(self, *arguments: Any, topic_signs: str = "", **settings: Any) -> None:
        """`topic_signs`: which of a space, `=`, `<` and `>` the system allows in topic names."""
        self.topic_signs = topic_signs
        flags = "--keep* --upload-on --upload-when --before --after --upload-kbit"
        sections = {"Black box and uplink": flags}
        settings["sections"] = sections | (settings.get("sections") or {})
        super().__init__(*arguments, **settings)
        self.params.append(_service_flag("--json", ANNOUNCES))
        self.params.append(_service_flag("--end-with-input", IS_TIED))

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
