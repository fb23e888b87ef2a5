"""Every command and visible option is documented in --help, in a predictable order."""

import re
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
    lines = main.get_help(click.Context(main)).partition("Options:")[2].splitlines()
    assert [line.split()[0] for line in lines if line[2:14].strip() in COMMANDS] == listed


@pytest.mark.parametrize(("name", "argument"), [("pub", "[MESSAGE]..."), ("sub", "PATTERN...")])
def test_arguments_are_not_listed_as_options(name: str, argument: str) -> None:
    usage, _, options = CliRunner().invoke(main, [name, "--help"]).stdout.partition("Options:\n")
    assert argument in usage
    assert options.startswith("  --")


def help_of(path: str) -> str:
    result = CliRunner().invoke(main, [*path.split(), "--help"], terminal_width=1_000)
    assert result.exit_code == 0, result.output
    return result.stdout


def sections_of(path: str) -> dict[str, list[str]]:
    """Return the first long name of each listed option, by the title of its section."""
    parts = re.split(r"(?m)^(\S.*):\n", help_of(path))
    return {
        title: re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", rows)
        for title, rows in zip(parts[1::2], parts[2::2], strict=True)
    }


def test_the_overview_goes_from_the_device_to_the_table() -> None:
    text = help_of("")
    assert "ordered messaging from device to Spark table" in text
    steps = [
        f"\n  {name} " for name in ("up", "bridge", "topic", "ingest", "lake", "broker", "sim")
    ]
    assert sorted(steps, key=text.index) == steps


def test_every_command_lists_each_option_once_and_the_shared_ones_in_sections() -> None:
    expected = {
        "--address": "Connection",
        "--client-config": "Security",
        "--tls-cert": "Security",
        "--zookeeper-ca": "Security",
        "--master": "Spark",
        "--gateway": "Expert: gateways",
    }
    names = [name.strip() for name, _ in walk(main, "")]
    for path in (name for name in names if name and "-" not in name):
        sections = sections_of(path)
        assert next(iter(sections)) == "Options", path
        listed = [(flag, title) for title, flags in sections.items() for flag in flags]
        declared = [name for name in names if name.startswith(f"{path} -")]
        assert len(listed) == len(dict(listed)) == len(declared) + 1, path  # with --help
        for flag, title in listed:
            assert title == expected.get(flag, title), f"{path} {flag}"


@pytest.mark.parametrize(
    ("path", "first"),
    [
        ("record", "--read --exclude --count"),
        ("replay", "--speed"),
        ("participant", "--read --write"),
        ("ingest", "--lake --topic"),
        ("audit", "--engine"),
        ("broker", "--data --listen"),
        ("bridge mqtt", "--url --in --out"),
    ],
)
def test_a_command_begins_with_its_own_options(path: str, first: str) -> None:
    sections = sections_of(path)
    assert " ".join(sections["Options"]).startswith(first)
    assert "Security" in sections


@pytest.mark.parametrize(
    ("path", "flag", "title"),
    [
        ("sub", "--seed", "Expert: discovery"),
        ("chaos", "--seed", "Options"),
        ("sub", "--order", "Ordering"),
        ("audit", "--order", "Logs of other systems"),
        ("sub", "--bootstrap", "Expert: discovery"),
        ("topic list", "--bootstrap", "Connection"),
        ("bootstrap", "--domain", "Options"),
        ("channel", "--group", "Options"),
    ],
)
def test_a_flag_is_listed_by_its_meaning_in_that_command(path: str, flag: str, title: str) -> None:
    assert flag in sections_of(path)[title]


def test_the_two_kinds_of_domain_are_distinguished() -> None:
    text = help_of("sub")
    assert re.search(r"--domain NAME +Ordering domain.*--discovery-domain", text)
    assert re.search(r"--discovery-domain NAME +Discovery domain.*Participant\(domain=", text)
    assert "--domain, --discovery-domain" in help_of("bootstrap")
