"""The two forms of a command's help.

`--help-all` lists the command's own options first, and the others in titled sections. `--help` must
fit on one screen, so for the commands in `BRIEFS` it shows only the common options. That choice
affects only the text: parsing, configuration files and shell completion see every option.
"""

import copy
import inspect
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import click

OWN = "Options"
"""Title of the first section."""
_SHARED = {
    "Persistence": "--partitions --log-mode --record-mib --spool* --no-spool",
    "Ordering": "--order --lifetime-ms --domain --group --relay",
    "Connection": "--address --brokers --me --mdns --discovery-domain",
    "Security": "--tls-* --https-* --client-config --sasl --users --authorize --super-user "
    "--allow-without-acl --insecure --internal-cert --internal-key --internal-ca "
    "--zookeeper-cert --zookeeper-key --zookeeper-ca --zookeeper-user",
    "Spark": "--master --memory-mib",
    "Monitoring and tracing": "--log-level --http --trace --run --inputs",
    "Expert: discovery": "--bootstrap --seed --zookeeper --member --listen --discovery-listen "
    "--advertise --data-port --interest-only",
    "Expert: gateways": "--gateway*",
}
"""The sections of the flags that several commands have, in the order of the help."""
HELP_ALL = "--help-all"
_SHOWS_ALL = "orderwire.help_all"
"""Key in `Context.meta` that selects the full help."""
_BRIEF_CHOICES_MAX = 8
_BRIEF_CHOICES_SHOWN = 4
"""Of more than `_BRIEF_CHOICES_MAX` choices, `--help` names only this many."""
_BRIEF_FLAG_COLUMNS = 20
"""A longer flag gets a line of its own, so that the descriptions have most of the width."""


class Brief(NamedTuple):
    """What `--help` shows of a command whose full help is longer than a screen."""

    flags: str
    """The common options, separated by spaces, in the order in which they appear."""
    paragraphs: int = 2
    """How many paragraphs of the command's description appear."""


_BRIDGE = "--in --out --exclude --durability --prefix --address --config"
BRIEFS: Mapping[str, Brief] = {
    "audit": Brief("--order --column --report --follow --address --json", paragraphs=4),
    "bootstrap": Brief("--listen --advertise --discovery-domain --state --config --json"),
    "bridge dds": Brief(f"{_BRIDGE} --dds-domain --types"),
    "bridge foxglove": Brief("--out --exclude --host --port --address --config"),
    "bridge mqtt": Brief(f"--url --password-file {_BRIDGE}"),
    "bridge ros2": Brief(f"{_BRIDGE} --dds-domain --keep"),
    "broker": Brief("--data --listen --advertise --flush --partitions --topic-config --config"),
    "channel": Brief("--listen --multicast --group --zookeeper --config --json"),
    "chaos": Brief(
        "--workload --mode --rounds --seed --fault --data --engine --json", paragraphs=1
    ),
    "cluster recover": Brief(
        "--data --dry-run --export --summary --zookeeper --json", paragraphs=3
    ),
    "cluster status": Brief("--data --address --zookeeper --topic --check --json"),
    "cluster up": Brief("--replicas --mode --data --listen --zookeeper --config --json"),
    "doctor": Brief(
        "--join --address --brokers --port --tls-cert --tls-key --tls-ca --strict --json"
    ),
    "fleet enrol": Brief("--server --address --client-config --retention-mib --json"),
    "ingest": Brief(
        "--bootstrap --lake --topic --table --table-per --format --file --follow --config",
        paragraphs=1,
    ),
    "lake erase": Brief(
        "--lake --table --key --topic --match --before --readings --verify --dry-run",
        paragraphs=3,
    ),
    "lake serve": Brief("--lake --listen --tls-cert --tls-key --users --table-user --config"),
    "metrics": Brief("--window-ms --waiting --lake --follow --address --json", paragraphs=3),
    "participant": Brief("--read --write --wait-readers --order --me --address --bootstrap --json"),
    "pub": Brief("--key --header --durability --type --order --address --json"),
    "record": Brief(
        "--read --exclude --count --seconds --robot --start --end --address --json", paragraphs=3
    ),
    "replay": Brief("--speed --source --topic --wait-readers --address --json"),
    "sub": Brief("--exclude --start --position --count --raw --order --address --json"),
    "up": Brief("--data --listen --replicas --hosts --bridge --ingest --sql --config"),
    "web": Brief("--address --listen --lake --audit --client-config --config"),
}
"""By the words after `orderwire`. Any other command has the same text in both forms."""


def shows_all(context: click.Context) -> bool:
    """Return whether the help that is being written is that of `--help-all`."""
    return _SHOWS_ALL in context.meta


def full_help(context: click.Context) -> str:
    """Return the text of `--help-all` for the context's command."""
    context.meta[_SHOWS_ALL] = True
    try:
        return context.get_help()
    finally:
        del context.meta[_SHOWS_ALL]


def _print_full_help(context: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        click.echo(full_help(context), color=context.color)
        context.exit()


help_all_option = click.option(
    HELP_ALL,
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help="Show the full help and exit.",
)


def add_help_forms(command: click.Command, path: str) -> None:
    """Give `orderwire PATH` and its subcommands both forms of help, unless they have them."""
    if any(HELP_ALL in parameter.opts for parameter in command.params):
        return
    help_all_option(command)
    if isinstance(command, SectionedCommand):
        command.brief = BRIEFS.get(path)
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            add_help_forms(subcommand, f"{path} {name}")


def _with_few_choices(option: click.Parameter) -> click.Parameter:
    """Return the option, or a copy for display that names only the first of many choices."""
    if not isinstance(option.type, click.Choice) or len(option.type.choices) <= _BRIEF_CHOICES_MAX:
        return option
    shortened = copy.copy(option)
    shortened.metavar = f"[{'|'.join(option.type.choices[:_BRIEF_CHOICES_SHOWN])}|...]"
    return shortened


class SectionedCommand(click.Command):
    """Lists the command's own options, then the shared ones, and expert options last.

    `sections` maps titles to space-separated flags, in which `*` matches any text. It adds sections
    and overrides the shared ones: `{OWN: "--seed"}` is for a command whose --seed is a random seed.
    An option that no section names is the command's own. Options appear in the order in which they
    are declared in the first section, and in the order of the flags in the others. Each shows its
    default, unless it has `show_default=False`.
    """

    def __init__(
        self, *arguments: Any, sections: Mapping[str, str] | None = None, **settings: Any
    ) -> None:
        """The other parameters are those of `click.Command`."""
        super().__init__(*arguments, **settings)
        for option in self.params:
            if isinstance(option, click.Option) and option.show_default is None:
                option.show_default = True
        self._sections = sections or {}
        self.brief: Brief | None = None
        """What `--help` shows; None if it shows everything."""

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the form of the help that was requested."""
        if self.brief is None or shows_all(ctx):
            super().format_help(ctx, formatter)
            return
        self.format_usage(ctx, formatter)
        paragraphs = inspect.cleandoc(self.help or "").split("\n\n")
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text("\n\n".join(paragraphs[: self.brief.paragraphs]))
        by_flag = {flag: option for option in self.params for flag in option.opts}
        common = [_with_few_choices(by_flag[flag]) for flag in self.brief.flags.split()]
        with formatter.section("Common options"):
            rows = [row for option in common if (row := option.get_help_record(ctx))]
            formatter.write_dl(rows, col_max=_BRIEF_FLAG_COLUMNS)
        self._format_example(ctx, formatter)
        formatter.write_paragraph()
        formatter.write_text(f"Use {HELP_ALL} for the other options and the full description.")

    def _format_example(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the first example of the description, or else the epilog."""
        for line in inspect.cleandoc(self.help or "").splitlines():
            if line.startswith("Example:"):
                formatter.write_paragraph()
                with formatter.indentation():
                    formatter.write_text(line)
                return
        self.format_epilog(context, formatter)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section that has a visible option."""
        sections = self.options_by_title(ctx)
        for title in sorted(sections, key=lambda title: title.startswith("Expert")):
            rows = [row for option in sections[title] if (row := option.get_help_record(ctx))]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def options_by_title(self, context: click.Context) -> dict[str, list[click.Option]]:
        """Return the options of each section of the full help, including hidden ones."""
        options = [each for each in self.get_params(context) if isinstance(each, click.Option)]
        title_of: dict[click.Option, str] = {}
        for title, flags in (*self._sections.items(), *_SHARED.items()):
            for flag in flags.split():
                for option in options:
                    if any(fnmatchcase(name, flag) for name in option.opts):
                        title_of.setdefault(option, title)
        sections = {OWN: [each for each in options if title_of.get(each, OWN) == OWN]}
        added = [title for title in self._sections if title not in (OWN, *_SHARED)]
        for title in (*added, *_SHARED):
            sections[title] = [each for each in title_of if title_of[each] == title]
        return sections
