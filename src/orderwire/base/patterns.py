"""The patterns by which readers and bridges choose topics."""

from collections.abc import Iterable

from orderwire.base.errors import LocalProtocolError
from orderwire.base.names import LEVELS_MAX, NAME_BYTES_MAX


class Pattern:
    """A topic filter, in which `*` matches one level and `**` zero or more."""

    def __init__(self, text: str) -> None:
        """Parse a pattern. Raises LocalProtocolError if it is invalid."""
        self.text = text
        self._levels = split_levels(text, "pattern")
        for level in self._levels:
            if "*" in level and level not in ("*", "**"):
                raise LocalProtocolError(
                    f"pattern {text!r}: '*' and '**' must be whole levels, got {level!r}"
                )
        if any(
            mine == next_one == "**"
            for mine, next_one in zip(self._levels, self._levels[1:], strict=False)
        ):
            raise LocalProtocolError(
                f"pattern {text!r}: consecutive '**' levels are redundant; use one '**'"
            )

    def matches(self, name: str) -> bool:
        """Whether a topic name matches. It takes linear time in practice, and never exponential."""
        if name == self.text:
            return True
        pattern = self._levels
        levels = name.split("/")
        at = seen = 0
        star = -1
        retry = 0
        while seen < len(levels):
            if at < len(pattern) and pattern[at] == "**":
                star = at
                retry = seen
                at += 1
            elif at < len(pattern) and pattern[at] in ("*", levels[seen]):
                at += 1
                seen += 1
            elif star >= 0:
                retry += 1
                at = star + 1
                seen = retry
            else:
                return False
        return all(level == "**" for level in pattern[at:])

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"


class Patterns:
    """The topics that any of some patterns match. It is false without a pattern."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        """Parse the patterns. Raises LocalProtocolError if one is invalid."""
        self.texts = tuple(dict.fromkeys(texts))
        self._parsed = [Pattern(text) for text in self.texts]

    def __bool__(self) -> bool:
        return bool(self.texts)

    def __contains__(self, topic: str) -> bool:
        return any(pattern.matches(topic) for pattern in self._parsed)


def split_levels(text: str, what: str) -> list[str]:
    """Return the levels of a valid name or pattern. `what` names it in the error otherwise."""
    if not isinstance(text, str):
        raise LocalProtocolError(f"{what} must be a string, got {text!r}")
    levels = text.split("/")
    if not text or not all(levels):
        raise LocalProtocolError(
            f"{what} {text!r} has an empty level; separate levels with single slashes, as in "
            "'chat/room'"
        )
    if len(text.encode()) > NAME_BYTES_MAX or len(levels) > LEVELS_MAX:
        raise LocalProtocolError(
            f"{what} {text[:40]!r}… is too long: at most {NAME_BYTES_MAX} bytes in"
            f" {LEVELS_MAX} levels"
        )
    if not text.isprintable() or " " in text:  # the only printable whitespace
        raise LocalProtocolError(f"{what} {text!r} must have no spaces or control characters")
    return levels
