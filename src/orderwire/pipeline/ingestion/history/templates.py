"""The options that name topics and tags: templates with `{NAME}`, and patterns with `*`."""

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple, Self

from orderwire.pipeline.errors import OptionError

Lookup = Callable[[str], str]
"""Returns the value that a line has for a name, or ""."""
PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
FIELD = "field"
"""The placeholder for the name that a reading has in its file."""
CACHE_SIZE = 16_384


def with_stars(patterns: Sequence[str], flags: int = 0) -> re.Pattern[str]:
    """Compile patterns in which `*` matches any text. Without a pattern, nothing matches."""
    expressions = ("(.*?)".join(map(re.escape, each.split("*"))) for each in patterns)
    return re.compile("|".join(expressions) if patterns else "(?!)", flags | re.DOTALL)


class TagRule(NamedTuple):
    """A value of the option `tag`."""

    given: str
    fields: re.Pattern[str] | None
    """None is for the fields that no other rule matches."""
    template: str

    @classmethod
    def parse(cls, given: str) -> Self:
        """Read `[FIELD=]TEMPLATE`. Raises OptionError."""
        fields, has_fields, template = given.partition("=")
        if not has_fields or PLACEHOLDER.search(fields):
            fields, has_fields, template = "", "", given
        stars = PLACEHOLDER.sub("", template).count("*")
        if not (template and given.isprintable()) or (has_fields and not fields):
            problem = "a part is empty or has a control character"
        elif stars > fields.count("*"):
            problem = "its template has more stars than its field"
        else:
            return cls(given, with_stars([fields]) if has_fields else None, template)
        raise OptionError(
            f"invalid tag {given!r}: {problem}; write it like '{{field}}' or 'ENERGY_*=ENERGY.*'"
        )

    def pieces(self, field: str) -> list[str] | None:
        """Return a field's tag as text alternating with placeholders, if the rule applies."""
        found = self.fields and self.fields.fullmatch(field)
        if self.fields and not found:
            return None
        starred = iter(found.groups() if found else ())
        pieces = PLACEHOLDER.split(self.template)
        pieces[::2] = [re.sub(r"\*", lambda _: next(starred), each) for each in pieces[::2]]
        return pieces


class TagNames:
    """Applies the rules of the option `tag`."""

    def __init__(self, given: Sequence[str]) -> None:
        """Parse the rules. Raises OptionError."""
        self._rules = sorted(map(TagRule.parse, given), key=lambda rule: rule.fields is None)
        if len(general := [each.given for each in self._rules if each.fields is None]) > 1:
            raise OptionError(
                f"tags {general[0]!r} and {general[1]!r} apply to the same fields; write one as "
                "FIELD=TEMPLATE"
            )
        names = (name for each in self._rules for name in PLACEHOLDER.findall(each.template))
        self.placeholders = [name for name in names if name != FIELD]
        self.used: set[str] = set()
        """The rules that have named a reading."""
        self._pieces = lru_cache(CACHE_SIZE)(self._find_pieces)

    def tag_of(self, field: str, value_of: Lookup) -> str:
        """Return a field's tag, or "" if no rule applies."""
        return "".join(
            piece if at % 2 == 0 else field if piece == FIELD else value_of(piece)
            for at, piece in enumerate(self._pieces(field))
        )

    def _find_pieces(self, field: str) -> list[str]:
        for rule in self._rules:
            if pieces := rule.pieces(field):
                self.used.add(rule.given)
                return pieces
        return []
