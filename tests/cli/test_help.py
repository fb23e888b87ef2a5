"""--help fits on a screen. --help-all and the reference document every command and option."""

import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from orderwire.cli.main import COMMANDS, GROUPS, main
from orderwire.cli.shell.help import BRIEFS, full_help

SCREEN_LINES, SCREEN_COLUMNS = 40, 80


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
    lines = full_help(click.Context(main)).partition("Options:")[2].splitlines()
    assert [line.split()[0] for line in lines if line[2:14].strip() in COMMANDS] == listed


@pytest.mark.parametrize(("name", "argument"), [("pub", "[MESSAGE]..."), ("sub", "PATTERN...")])
def test_arguments_are_not_listed_as_options(name: str, argument: str) -> None:
    usage, _, options = help_of(name).partition("Options:\n")
    assert argument in usage
    assert options.startswith("  --")


def help_of(path: str, flag: str = "--help-all", width: int = 1_000) -> str:
    result = CliRunner().invoke(main, [*path.split(), flag], terminal_width=width)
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


def commands(command: click.Command = main, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield every command, with the words that follow `orderwire`."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from commands(child, f"{path} {name}".strip())


def test_the_help_of_every_command_fits_on_a_screen_and_names_the_full_help() -> None:
    too_long = {}
    for path, _ in commands():
        text = help_of(path, "--help", SCREEN_COLUMNS - 2)  # click leaves this margin
        assert "--help-all" in text, path
        rows = sum(1 + len(line[1:]) // SCREEN_COLUMNS for line in text.splitlines())
        if rows > SCREEN_LINES:
            too_long[path] = rows
    assert too_long == {}


def test_a_brief_help_has_an_example_and_explains_its_flags_and_the_required_ones() -> None:
    by_path = dict(commands())
    for path in BRIEFS:
        options, _, example = help_of(path, "--help").partition("Example")
        assert "orderwire " in example, path
        needed = set(re.findall(r"--[\w-]+", example)) - {"--help-all"}
        for option in by_path[path].params:
            if isinstance(option, click.Option) and (option.required or needed & {*option.opts}):
                assert option.opts[0] in options.partition("Common options:")[2], path


def test_the_brief_overview_names_every_command() -> None:
    listed = help_of("", "--help").partition("Common commands:")[2]
    assert set(re.findall(r"(?m)(?:^ |,) (\w+)", listed)) >= set(COMMANDS)


def test_only_the_full_help_offers_the_baseline_algorithms() -> None:
    assert "[delta-causal|fifo|unordered|selective-total|...]" in help_of("sub", "--help")
    assert "|yavatkar-mcp|" in help_of("sub")


def test_an_option_that_the_brief_help_omits_is_completed_and_configurable(tmp_path: Path) -> None:
    assert "--merge-ms" not in help_of("bridge ros2", "--help")
    shell = ShellComplete(main, {}, "orderwire", "_ORDERWIRE_COMPLETE")
    offered = {each.value for each in shell.get_completions(["bridge", "ros2"], "--")}
    assert {"--merge-ms", "--help-all"} <= offered
    config = tmp_path / "bridge.toml"
    config.write_text("merge-ms = 7")
    context = dict(commands())["bridge ros2"].make_context("ros2", [f"--config={config}"])
    assert context.params["merge_ms"] == 7


def test_the_reference_describes_every_option_in_place_or_behind_a_link() -> None:
    build = runpy.run_path(str(Path(__file__).parents[2] / "docs/reference/build.py"))
    page = build["generate"]("<!-- generated: commands -->\n<!-- end -->")
    assert len(re.findall(r"(?m)^ *--gateway-ca FILE", page)) == 1
    parts = re.split(r"(?m)^#+ (.*)\n", page)
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))
    for path, command in list(commands())[1:]:
        own = sections[f"orderwire {path}"]
        links = re.findall(r"(?m)^\| \[(.*)\]\(.*\) \| (.*) \|$", own)
        for option in command.params:
            flag, row = option.opts[0], option.get_help_record(click.Context(command))
            if isinstance(option, click.Option) and row and flag != "--help-all":
                titles = [title for title, which in links if which == "All" or f"`{flag}`" in which]
                text = own + "".join(sections[title] for title in titles)
                assert "".join("".join(row).split()) in "".join(text.split()), f"{path} {flag}"
