"""Settings files with a comment on each key."""

import json
import textwrap
from typing import NamedTuple, TypeAlias

Value: TypeAlias = str | int | bool | list[str]
_COLUMNS = 98


class Key(NamedTuple):
    """An option of a command, as its --config file spells it."""

    name: str
    value: Value
    comment: str
    is_set: bool = True
    """If False, the line is commented out, and its value is an example."""


def example(name: str, value: Value, comment: str) -> Key:
    """Return a key that the user may enable."""
    return Key(name, value, comment, is_set=False)


def toml_file(command: str, *keys: Key, table: str = "") -> str:
    """Return the --config file of `orderwire COMMAND`. `table` is a header for all its keys."""
    head = (
        f"Each key is an option of `orderwire {command}`; see its --help-all. Relative paths start "
        "at this file's folder. To enable a key, remove its #. A change needs a restart."
    )
    parts = [_comment(head), *([table] if table else [])]
    for key in keys:
        # JSON spells these values as TOML does, except for DEL.
        value = json.dumps(key.value, ensure_ascii=False).replace("\x7f", "\\u007f")
        parts.append(f"{_comment(key.comment)}\n{'' if key.is_set else '#'}{key.name} = {value}")
    return "\n\n".join(parts) + "\n"


def _comment(text: str) -> str:
    return "\n".join(f"# {line}" for line in textwrap.wrap(text, _COLUMNS, break_on_hyphens=False))
