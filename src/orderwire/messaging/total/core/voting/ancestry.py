"""What a voter knows about foundings: which one supersedes which, and when another may begin."""

from collections.abc import Collection, Iterable
from typing import Self

import msgspec
from msgspec.structs import replace

from orderwire.messaging.total.core.voting.messages import ANCESTORS_MAX, Founding, VoterHeartbeat


class Ancestry(msgspec.Struct, frozen=True):
    """The part of a voter's state that outlasts its incarnations."""

    founding: Founding | None = None
    """The last founding that it has followed."""
    fenced: tuple[int, ...] = ()
    """The lineages that it has left because they were superseded, newest first."""
    is_told_to_found: bool = False
    """Whether an operator has told it to found the group again, and no majority has done so."""

    def is_superseded(self, lineage: int) -> bool:
        """Whether this voter must never follow a lineage again."""
        return lineage in self.fenced or bool(self.founding and lineage in self.founding.ancestors)

    def may_found(self, *, is_durable: bool) -> bool:
        """Whether this voter, if it is in no lineage, agrees to a founding without an operator.

        One that was fenced by a founding that it has never met would only fence that one in turn.
        """
        return self.founding is None or not (is_durable or self.founding.lineage in self.fenced)

    def following(self, founding: Founding) -> Self:
        """Return the state after learning of a founding, or of a higher number for it."""
        known = self.founding
        if known and known.lineage == founding.lineage and known.number >= founding.number:
            return self
        return replace(self, founding=founding)

    def without(self, lineage: int) -> Self:
        """Return the state after learning that a lineage is superseded."""
        return replace(self, fenced=_newest([lineage, *self.fenced]))

    def yields_to(self, other: VoterHeartbeat) -> bool:
        """Whether another voter's founding supersedes this one's.

        Foundings that do not know each other are ranked by number, and then by their random ids.
        """
        mine = self.founding
        theirs = other.founding
        if mine is None or theirs is None:
            return False
        outranks = (theirs.number, theirs.lineage) > (mine.number, mine.lineage)
        return mine.lineage in theirs.ancestors or (outranks and self.conflicts_with(other))

    def conflicts_with(self, other: VoterHeartbeat) -> bool:
        """Whether another voter is in another valid lineage, which has had a majority."""
        lineage, version = other.slot
        is_other = self.founding is not None and self.founding.lineage != lineage
        return is_other and other.is_bound and version > 0 and not self.is_superseded(lineage)


def next_founding(lineage: int, founders: Collection[VoterHeartbeat]) -> Founding:
    """Return a founding that supersedes all that these voters know."""
    known = [each.founding for each in founders if each.founding]
    known.sort(key=lambda each: each.number, reverse=True)
    ancestors = [each.lineage for each in known]
    for each in known:
        ancestors += each.ancestors
    return Founding(known[0].number + 1 if known else 1, lineage, _newest(ancestors))


def _newest(lineages: Iterable[int]) -> tuple[int, ...]:
    return tuple(dict.fromkeys(lineages))[:ANCESTORS_MAX]
