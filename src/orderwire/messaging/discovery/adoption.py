"""Learn the quality of service that other participants use, in order to match it."""

from collections.abc import Callable, Sequence

from orderwire.base.patterns import Pattern
from orderwire.messaging.control import Declare
from orderwire.messaging.matching import Matching
from orderwire.messaging.samples import Sample
from orderwire.messaging.subscriptions import ANY_DOMAIN


class _Interest:
    """Advertised like a reader of any order, so that matching writers connect."""

    domain_key = ANY_DOMAIN

    def __init__(self, pattern: str) -> None:
        self.pattern = Pattern(pattern)

    def wants(self, name: str, *, own: bool) -> bool:
        return False

    def matches_changed(self) -> None:
        pass

    def put(self, samples: Sequence[Sample]) -> None:
        raise AssertionError("it matches no writer")


def watch_writers(
    matching: Matching, patterns: Sequence[str], found: Callable[[Declare], None]
) -> None:
    """Report each present and future writer, in time for a new reader to get its first sample."""
    for interest in map(_Interest, patterns):
        matching.add_reader(interest)
        matching.table.follow(interest, lambda _, topic: found(topic))
