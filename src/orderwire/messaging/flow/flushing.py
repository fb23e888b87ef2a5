"""What a flush reports about samples that did not reach a destination."""

import logging
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from orderwire.base import MessagesDroppedError

_LOG = logging.getLogger(__name__)


class MemberLosses(NamedTuple):
    """Samples by member name."""

    missed: Counter[str]
    """Dropped or never acknowledged, for any reason."""
    skipped: Counter[str]
    """The part that the default `slow_member` policy dropped, which is always an error."""


def report_losses(losses: Iterable[MemberLosses], strict: bool) -> dict[str, int]:
    """Log and return the missed samples, or raise MessagesDroppedError."""
    missed, skipped = Counter[str](), Counter[str]()
    for each in losses:
        missed += each.missed
        skipped += each.skipped
    if skipped:
        problem = (
            f"messages were dropped for slow members: {_listed(skipped)}. Use "
            'Topic(slow_member="block") to wait for them, or "drop" to accept the loss'
        )
    elif missed:
        problem = (
            f"samples were dropped or never acknowledged: {_listed(missed)}. Use "
            "durability=Persistent() at writers and readers for samples that must survive an outage"
        )
    if skipped or (missed and strict):
        error = MessagesDroppedError(problem)
        error.members, error.counts = tuple(missed | skipped), dict(missed | skipped)
        raise error
    if missed:
        _LOG.warning("%s", problem)
    return dict(missed)


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count} for {name}" for name, count in counts.items())
