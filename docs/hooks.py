"""MkDocs hooks: generate the reference tables and list folders in the navigation."""

import ast
import inspect
import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import orderwire
from orderwire.aio.server.server import BrokerLimits
from orderwire.broker.metadata.dynamic_config import BROKER_KEYS
from orderwire.broker.metadata.topic_config import TOPIC_KEYS, ConfigKey, Support
from orderwire.broker.quotas import QUOTA_KEYS, REFUSED_QUOTA_KEYS
from orderwire.broker.requests.admin.entries import static_entries
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.apis import API_BY_KEY
from orderwire.cli.main import COMMANDS, module_of

DOCS = Path(__file__).parent
UNSUPPORTED_APIS = {
    "Delegation tokens; use SCRAM users": (38, 39, 40, 41),
    "KRaft quorum and feature versions; ZooKeeper holds the metadata": (55, 57, 80, 81),
    "UnregisterBroker; use `orderwire cluster decommission`": (64,),
    "Client telemetry": (71, 72),
    "Share groups (queues)": (76, 77, 78, 79, 83, 84, 85, 86, 87, 90, 91, 92),
    "The Streams rebalance protocol; Streams uses classic groups by default": (88, 89),
}


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(
        "| " + " | ".join(" ".join(str(cell).split()) for cell in row) + " |"
        for row in (header, ["---"] * len(header), *rows)
    )


def _commands() -> str:
    # One directive each, because lazily loaded commands do not all carry their own name.
    rows = [(f"[`{name}`](#orderwire-{name})", summary) for name, summary in COMMANDS.items()]
    return _table(("Command", "Purpose"), rows) + "".join(
        f"\n\n::: mkdocs-click\n    :module: {module_of(name)}\n    :command: command\n"
        f"    :prog_name: orderwire {name}\n    :depth: 1"
        for name in COMMANDS
    )


def _exports() -> str:
    first = ["Participant", "Topic", "Writer", "Reader", "Sample"]
    rest = sorted(set(orderwire.__all__) - set(first), key=lambda name: ("Error" in name, name))
    return "\n\n".join(f"::: orderwire.{name}" for name in first + rest)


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
    "exports": _exports,
    "topic_settings": _topic_settings,
    "dynamic_settings": _dynamic_settings,
    "static_settings": _static_settings,
    "quotas": _quotas,
    "unsupported_apis": _unsupported_apis,
    "broker_limits": _broker_limits,
    "kafka_apis": _kafka_apis,
}


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each `<!-- generated: NAME -->` with its content."""
    return re.sub(r"<!-- generated: (\w+) -->", lambda found: _GENERATORS[found[1]](), markdown)


def _expand(entry: Any) -> Any:
    if isinstance(entry, list):
        return [_expand(each) for each in entry]
    if isinstance(entry, dict):
        return {title: _expand(each) for title, each in entry.items()}
    if "*" not in entry:
        return entry
    pages = sorted(DOCS.glob(entry), key=lambda page: (page.stem != "index", page))
    return [page.relative_to(DOCS).as_posix() for page in pages]


def on_config(config: dict[str, Any]) -> None:
    """Expand the glob patterns in `nav`, with index pages first."""
    config["nav"] = _expand(config["nav"])
