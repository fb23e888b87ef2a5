"""Topic names and patterns as ROS 2 and MQTT spell them."""

import click

from orderwire.base.names import topic_name
from orderwire.cli.shell.output import progress

WILDCARDS_HELP = "* or + is one level, ** or # any number"
_MQTT_WILDCARDS = {"+": "*", "#": "**"}
EXCLUDE = click.option(
    "--exclude",
    "excluded",
    multiple=True,
    metavar="PATTERN",
    help="Leave out these topics, although they are selected. Takes the same names and patterns "
    "as the selection. Repeatable.",
)


def bridged_name(name: str) -> str:
    """Return the name that a bridge gives a topic which has a leading slash or a space.

    A leading slash is read as ROS 2's. Wildcard levels stay.
    """
    if not name.strip("/") or not (name.startswith("/") or " " in name):
        return name
    levels = name.removeprefix("/").split("/")
    bridged = "/".join(each if "*" in each else topic_name(each) for each in levels)
    mqtt = f"; MQTT's {name} is %/{bridged}" if name.startswith("/") else ""
    progress(f"using the topic {bridged}{mqtt}")
    return bridged


def reader_pattern(text: str) -> str:
    """Translate an MQTT filter, such as `plant/+/#`, and return any other pattern unchanged.

    `+` and `#` are also valid levels of a topic name. They stay literal, with a warning, in a
    pattern that has a `*`, or a `#` before its last level.
    """
    levels = text.split("/")
    if "*" in text or "#" in levels[:-1]:
        warn_of_literal_wildcards(text)
        return text
    return "/".join(_MQTT_WILDCARDS.get(level, level) for level in levels)


def warn_of_literal_wildcards(pattern: str) -> None:
    """Warn if a pattern that is not translated has a level `+` or `#`.

    Permissions are never translated, because an existing one would then grant more topics.
    """
    if any(level in _MQTT_WILDCARDS for level in pattern.split("/")):
        progress(
            f"warning: + and # are not wildcards in {pattern!r} here; write * for one level and "
            "** for any number"
        )
