"""Every command and visible option is documented in --help."""

from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from orderwire.cli.main import COMMANDS, GROUPS, main


def walk(command: click.Command, path: str) -> Iterator[tuple[str, str | None]]:
    """Yield the name and help text of a command, its visible options and its subcommands."""
    assert "Usage:" in command.get_help(click.Context(command))
    yield path, command.help
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            yield f"{path} {option.opts[0]}", option.help
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from walk(child, f"{path} {name}")


def test_every_command_and_visible_option_has_help() -> None:
    texts = dict(walk(main, "orderwire"))
    assert "orderwire cluster up --replicas" in texts
    assert [name for name, text in texts.items() if not text] == []


def test_the_overview_lists_each_command_in_one_group() -> None:
    listed = [name for names in GROUPS.values() for name in names]
    assert sorted(listed) == sorted(COMMANDS)
    lines = main.get_help(click.Context(main)).partition("Everyday:")[2].splitlines()
    assert [line.split()[0] for line in lines if line[2:14].strip() in COMMANDS] == listed


@pytest.mark.parametrize(("name", "argument"), [("pub", "[MESSAGE]..."), ("sub", "PATTERN...")])
def test_arguments_are_not_listed_as_options(name: str, argument: str) -> None:
    usage, _, options = CliRunner().invoke(main, [name, "--help"]).stdout.partition("Options:\n")
    assert argument in usage
    assert options.startswith("  --")
