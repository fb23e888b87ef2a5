"""Write the generated parts of the reference pages. With `--check`, only report outdated ones."""

import ast
import copy
import importlib
import inspect
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.broker.metadata.dynamic_config import BROKER_KEYS
from orderwire.broker.metadata.topic_config import TOPIC_KEYS, ConfigKey, Support
from orderwire.broker.quotas import QUOTA_KEYS, REFUSED_QUOTA_KEYS
from orderwire.broker.requests.admin.entries import static_entries
from orderwire.broker.server.limits import BrokerLimits
from orderwire.broker.settings import BrokerSettings
from orderwire.cli.main import COMMANDS, GROUPS, module_of
from orderwire.cli.shell.help import HELP_ALL, OWN, SectionedCommand, full_help
from orderwire.kafka.apis import API_BY_KEY

FOLDER = Path(__file__).parent
REGION = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
HELP_COLUMNS = 100
SHARED_COMMANDS_MIN = 3
"""An option that this many commands describe in the same words is listed only once."""
UNSUPPORTED_APIS = {
    "Delegation tokens; use SCRAM users": (38, 39, 40, 41),
    "KRaft quorum and feature versions; ZooKeeper holds the metadata": (55, 57, 80, 81, 94),
    "UnregisterBroker; use `orderwire cluster decommission`": (64,),
    "Client telemetry": (71, 72),
    "Share groups (queues)": (76, 77, 78, 79, 83, 84, 85, 86, 87, 90, 91, 92),
    "The Streams rebalance protocol; Streams uses classic groups by default": (88, 89, 93),
}


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(
        "| " + " | ".join(" ".join(str(cell).split()) for cell in row) + " |"
        for row in (header, ["---"] * len(header), *rows)
    )


class _Option(NamedTuple):
    """An option as a command's help shows it."""

    section: str
    flag: str
    row: tuple[str, str]


def _contexts(command: click.Command, name: str) -> Iterator[click.Context]:
    yield click.Context(command, info_name=name)
    if isinstance(command, click.Group):
        for word, subcommand in sorted(command.commands.items()):
            if not subcommand.hidden:
                yield from _contexts(subcommand, f"{name} {word}")


def _titled_options(context: click.Context) -> Iterator[_Option]:
    """Yield the visible options outside the command's own section."""
    if isinstance(context.command, SectionedCommand):
        for section, options in context.command.options_by_title(context).items():
            for option in options:
                if section != OWN and (row := option.get_help_record(context)):
                    yield _Option(section, option.opts[0], row)


def _shared_options(contexts: Iterable[click.Context]) -> dict[str, list[_Option]]:
    """Return the options to list once, by section. A flag has only its most common description."""
    uses = Counter(option for context in contexts for option in _titled_options(context))
    usual: dict[tuple[str, str], _Option] = {}
    for option, count in uses.most_common():
        if count >= SHARED_COMMANDS_MIN:
            usual.setdefault((option.section, option.flag), option)
    sections = defaultdict(list)
    for option in uses:
        if option in usual.values():
            sections[option.section].append(option)
    return dict(sorted(sections.items(), key=lambda item: (item[0].startswith("Expert"), item[0])))


def _help(context: click.Context, shared: dict[str, list[_Option]]) -> str:
    """Return a command's full help, with links in place of its shared options."""
    present = set(_titled_options(context))
    omitted, links = {HELP_ALL}, []
    for section, options in shared.items():
        if flags := [option.flag for option in options if option in present]:
            omitted.update(flags)
            anchor = re.sub(r"\W+", "-", section.lower())
            which = "All" if len(flags) == len(options) else ", ".join(map(_code, flags))
            links.append((f"[{section}](#{anchor})", which))
    command, name = copy.copy(context.command), context.command_path
    command.params = [each for each in command.params if each.opts[0] not in omitted]
    command.add_help_option = False
    text = full_help(click.Context(command, info_name=name, terminal_width=HELP_COLUMNS))
    parts = [f"{'#' * (name.count(' ') + 1)} {name}", f"```text\n{text}\n```"]
    if links:
        parts.append(_table(("Shared options", "This command takes"), links))
    return "\n\n".join(parts)


def _commands() -> str:
    parts = []
    for title, names in GROUPS.items():
        rows = [(f"[`{name}`](#orderwire-{name})", COMMANDS[name]) for name in names]
        parts.append(_table((title, "Purpose"), rows))
    contexts: list[click.Context] = []
    for name in chain.from_iterable(GROUPS.values()):
        contexts += _contexts(importlib.import_module(module_of(name)).command, f"orderwire {name}")
    shared = _shared_options(contexts)
    parts += [_help(context, shared) for context in contexts]
    parts.append("## Shared options")
    parts.append(f"Every command takes `--help` for its common options, and `{HELP_ALL}` for all.")
    for section, options in shared.items():
        formatter = click.HelpFormatter(width=HELP_COLUMNS)
        formatter.write_dl([option.row for option in options])
        parts.append(f"### {section}\n\n```text\n{formatter.getvalue()}```")
    return "\n\n".join(parts)


def _api(module: str, *first: str) -> str:
    import signatures  # needs the `docs` group

    return signatures.page(module, first)


def _code(text: str | None) -> str:
    return f"`{text}`" if text else ""


def _setting(key: ConfigKey) -> tuple[str, ...]:
    return _code(key.name), _code(key.default), key.support.value, key.documentation


def _topic_settings() -> str:
    rows = [(*_setting(key), _code(key.synonym)) for key in TOPIC_KEYS.values()]
    return _table(("Setting", "Default", "Support", "Meaning", "Broker setting"), sorted(rows))


def _dynamic_settings() -> str:
    synonyms = {key.synonym for key in TOPIC_KEYS.values()}
    rows = [_setting(key) for name, key in BROKER_KEYS.items() if name not in synonyms]
    return _table(("Setting", "Default", "Support", "Meaning"), rows)


def _static_settings() -> str:
    entries = static_entries(BrokerSettings(), standalone=False)
    return _table(("Setting", "Meaning"), [(_code(e.name), e.documentation) for e in entries])


def _quotas() -> str:
    groups = {Support.HONOURED: QUOTA_KEYS, Support.REFUSED: REFUSED_QUOTA_KEYS}
    rows = [(_code(k), kind.value, v) for kind, keys in groups.items() for k, v in keys.items()]
    return _table(("Quota", "Support", "Meaning"), rows)


def _unsupported_apis() -> str:
    assert not any(key in API_BY_KEY for keys in UNSUPPORTED_APIS.values() for key in keys)
    rows = [(", ".join(map(str, keys)), feature) for feature, keys in UNSUPPORTED_APIS.items()]
    return _table(("Keys", "Feature"), rows)


def _broker_limits() -> str:
    [definition] = ast.parse(inspect.getsource(BrokerLimits)).body
    rows = []
    for pair in pairwise(ast.iter_child_nodes(definition)):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=text)):
                rows.append((f"`{name}`", f"`{getattr(BrokerLimits(), name)}`", text))
    assert len(rows) == len(BrokerLimits.__struct_fields__), "a limit has no docstring"
    return _table(("Limit", "Default", "Meaning"), rows)


def _kafka_apis() -> str:
    rows = [(key, api.name, api.oldest, api.newest) for key, api in API_BY_KEY.items()]
    return _table(("Key", "API", "Oldest version", "Newest version"), sorted(rows))


_GENERATORS = {
    "commands": _commands,
    "api": lambda: _api("orderwire", "Participant", "Topic", "Writer", "Reader", "Sample"),
    "blocking_api": lambda: _api("orderwire.sync", "Participant", "Writer", "Reader"),
    "pipeline_api": lambda: _api("orderwire.pipeline", "spark_session", "ingest_table"),
    "topic_settings": _topic_settings,
    "dynamic_settings": _dynamic_settings,
    "static_settings": _static_settings,
    "quotas": _quotas,
    "unsupported_apis": _unsupported_apis,
    "broker_limits": _broker_limits,
    "kafka_apis": _kafka_apis,
}


def generate(page: str) -> str:
    """Fill each region between `<!-- generated: NAME -->` and `<!-- end -->`."""
    return REGION.sub(lambda found: f"{found[1]}\n{_GENERATORS[found[2]]()}\n\n{found[3]}", page)


def main() -> None:
    """Update or check every page."""
    outdated = []
    for path in sorted(FOLDER.glob("*.md")):
        before = path.read_text("utf-8")
        if (after := generate(before)) != before:
            outdated.append(path.name)
            if "--check" not in sys.argv:
                path.write_text(after, "utf-8")
    if outdated and "--check" in sys.argv:
        sys.exit(
            f"outdated: {', '.join(outdated)}; run "
            "uv run --group docs python docs/reference/build.py"
        )


if __name__ == "__main__":
    main()
