"""Computes the demo's discovery times from the views that the members report."""

import msgspec

VIEW = "view"
"""The kind of message that a member sends when its discovery view has changed."""


class Sighting(msgspec.Struct, frozen=True, kw_only=True):
    """A member's discovery view at `time`. `since` is when the member began to join the domain."""

    member: str
    since: float
    """In seconds of the machine's wall clock."""
    time: float
    there: dict[str, int]
    """The incarnation of every other participant, by name."""


class DiscoveryTimes(msgspec.Struct, frozen=True, kw_only=True):
    """The discovery times in seconds. None if discovery did not complete."""

    participants: int
    known_s: float | None
    """From the last member's start until every member knew all others."""
    restart_known_s: float | None
    """From the restart of the guest that was killed until every member knew it."""


class DiscoverySightings:
    """All discovery views that the members have reported."""

    def __init__(self, members: list[str], guest: str) -> None:
        self._members = members
        self._guest = guest
        self._all: list[Sighting] = []
        self._restarted_at: float | None = None

    def add(self, answer: dict[str, object]) -> None:
        """Record a reported view."""
        self._all.append(msgspec.convert(answer, Sighting))

    def restarted(self, at: float) -> None:
        """Record when the guest was restarted."""
        self._restarted_at = at

    def found(self) -> DiscoveryTimes:
        """Return the discovery times."""
        return DiscoveryTimes(
            participants=len(self._members) + 1,
            known_s=self._known_s(),
            restart_known_s=self._restart_known_s(),
        )

    def _known_s(self) -> float | None:
        complete: dict[str, float] = {}
        for each in self._all:
            others = set(self._members) - {each.member}
            if each.member not in complete and others <= each.there.keys():
                complete[each.member] = each.time
        if len(complete) < len(self._members):
            return None
        return round(max(complete.values()) - max(each.since for each in self._all), 3)

    def _restart_known_s(self) -> float | None:
        began = self._restarted_at
        if began is None:
            return None
        seen: dict[str, float] = {}
        before = {
            each.member: each.there[self._guest]
            for each in self._all
            if self._guest in each.there and each.time < began
        }
        for each in self._all:
            inc = each.there.get(self._guest, 0)
            if each.time >= began and inc > before.get(each.member, 0):
                seen.setdefault(each.member, each.time)
        if len(seen) < len(self._members):
            return None
        return round(max(seen.values()) - began, 3)
