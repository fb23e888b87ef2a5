"""`record --robot`: one robot's topics, under the names that they have on that robot."""

import click
from msgspec.structs import replace

from orderwire.base.names import escape, is_name
from orderwire.participant import Sample
from orderwire.records.records import PREFIX_HEADER


class RobotTopics:
    """Converts between a robot's own topic names and those with its prefix.

    It removes exactly one prefix, so two topics never get the same name.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._prefix = f"{name}/"
        self._other_robot: str | None = None

    def pattern(self, given: str) -> str:
        """Return the full form of a pattern, which may lack the prefix. Raises UsageError."""
        if given.startswith(self._prefix):
            return given
        if given.startswith(self.name.partition("/")[0] + "/"):
            raise click.UsageError(
                f"{given!r} is outside --robot {self.name}; record one robot per file, and name "
                "its topics as it does, such as /tf or '/camera/**'"
            )
        levels = given.removeprefix("/").split("/")
        return self._prefix + "/".join(each if "*" in each else escape(each) for each in levels)

    def renamed(self, sample: Sample) -> Sample | None:
        """Return a sample without the prefix, or `None` if it does not have it."""
        if not sample.topic.startswith(self._prefix):
            return None
        bridged = sample.headers.get(PREFIX_HEADER, b"").decode(errors="replace")
        if bridged != self.name and sample.topic.startswith(f"{bridged}/"):
            self._other_robot = bridged
        return replace(sample, topic=sample.topic.removeprefix(self._prefix))

    def warnings(self) -> list[str]:
        """Return a warning if --robot is not the prefix of the samples' bridge."""
        if self._other_robot is None:
            return []
        return [
            f"the file has topics of the robot {self._other_robot!r}, but not under its own names; "
            "for those, give --robot exactly that prefix"
        ]


def one_robot(
    _context: click.Context, _option: click.Parameter, names: tuple[str, ...]
) -> RobotTopics | None:
    """Parse --robot. It takes several values, because click would silently keep the last."""
    if not names:
        return None
    name = names[0].strip("/")
    if len(names) > 1 or not is_name(name) or {"+", "#"}.intersection(name.split("/")):
        raise click.BadParameter(
            f"{' and '.join(map(repr, names))} is not one robot; give one bridge's --prefix, such "
            "as fleet/r7. To keep several robots apart in one file, select them with --read"
        )
    return RobotTopics(name)
