"""Counts the outcomes of a file's lines. Lines with the same fault share one message."""

from collections.abc import Iterator
from dataclasses import dataclass, field

RANGES_MAX = 20
"""The runs of line numbers that a message lists."""
_SHOWN_MAX = 100


class FileError(Exception):
    """The rest of a file cannot be read."""


class LineError(Exception):
    """A line cannot be imported. In the reason, `{}` marks the position of the value."""

    def __init__(self, reason: str, value: object = "") -> None:
        super().__init__(reason, value)
        self.reason = reason
        self.value = value

    def __str__(self) -> str:
        return self.reason.replace("{}", shown(self.value), 1)


def shown(value: object) -> str:
    """Quote the start of a value for a message."""
    text = str(value)
    return repr(text[:_SHOWN_MAX]) + ("…" if len(text) > _SHOWN_MAX else "")


@dataclass
class _Finding:
    message: str
    """That of the first line."""
    count: int = 0
    ranges: list[range] = field(default_factory=list)

    def list_lines(self, lines: range) -> None:
        if self.ranges and self.ranges[-1].stop == lines.start:
            self.ranges[-1] = range(self.ranges[-1].start, lines.stop)
        elif len(self.ranges) < RANGES_MAX:
            self.ranges.append(lines)

    def others(self) -> str:
        if self.count == 1:
            return ""
        listed = [f"{each[0]}-{each[-1]}" if each[1:] else str(each[0]) for each in self.ranges]
        if sum(map(len, self.ranges)) < self.count:
            listed.append("…")
        return f" ({self.count:,} lines: {', '.join(listed)})"


@dataclass
class LineFindings:
    """Lines by reason, in limited memory."""

    by_reason: dict[str, _Finding] = field(default_factory=dict)

    @property
    def count(self) -> int:
        """The number of lines."""
        return sum(each.count for each in self.by_reason.values())

    def add(self, error: LineError, line: int, span: int = 1) -> None:
        """Count `span` lines, starting at this number."""
        if (finding := self.by_reason.get(error.reason)) is None:
            finding = self.by_reason[error.reason] = _Finding(str(error))
        finding.count += span
        finding.list_lines(range(line, line + span))

    def extend(self, later: "LineFindings") -> None:
        """Add the findings of later lines."""
        for reason, other in later.by_reason.items():
            finding = self.by_reason.setdefault(reason, _Finding(other.message))
            finding.count += other.count
            for lines in other.ranges:
                finding.list_lines(lines)

    def messages(self, file: object, *, with_lines: bool = True) -> Iterator[str]:
        """Yield a message per reason, in the order of the lines."""
        for each in sorted(self.by_reason.values(), key=lambda it: it.ranges[0].start):
            others = each.others() if with_lines else ""
            yield f"{file}, line {each.ranges[0].start}: {each.message}{others}"


@dataclass
class LineTally:
    """The outcomes of some lines. Each line counts as imported, skipped or refused."""

    imported: int = 0
    skipped: int = 0
    """Headers, comments, and other lines without a reading."""
    refused: LineFindings = field(default_factory=LineFindings)
    warnings: LineFindings = field(default_factory=LineFindings)
    has_good: bool = False
    """Whether the quality of any line is good."""
    first_bad: str = ""
    """The first quality that is not."""
    used_rules: set[str] = field(default_factory=set)
    """The values of the option `tag` that have named a reading."""
    rises: int = 0
    falls: int = 0
    """How often a line's time is later, and how often earlier, than the previous line's."""
    first_us: int = 0
    last_us: int = 0
    aliases: dict[str, str] = field(default_factory=dict)
    """The live tags under which the readings of other names were stored."""

    def add_time(self, time_us: int) -> None:
        """Count the step to the next line's time."""
        self.rises += 0 < self.last_us < time_us
        self.falls += time_us < self.last_us
        self.first_us = self.first_us or time_us
        self.last_us = time_us

    def extend(self, later: "LineTally") -> None:
        """Add the tally of later lines."""
        self.imported += later.imported
        self.skipped += later.skipped
        self.refused.extend(later.refused)
        self.warnings.extend(later.warnings)
        self.has_good |= later.has_good
        self.first_bad = self.first_bad or later.first_bad
        self.used_rules |= later.used_rules
        if later.first_us:
            self.add_time(later.first_us)
            self.last_us = later.last_us
        self.rises += later.rises
        self.falls += later.falls
        self.aliases |= later.aliases
