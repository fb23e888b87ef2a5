"""The view service's rules for choosing the next membership view. [S003:dec.1]

A view must have a member that knows the order of everything that was delivered. The members of a
dynamic group deliver only in epochs that all have completed (`TotalSettings.unanimous`), so any one
survivor suffices.

An id is reused by another incarnation only after all remaining members have installed a view
without the old one. Only the view service knows which members are alive and what each has
installed, and only it may change a view.
"""

from collections.abc import Mapping, Sequence

import msgspec

from orderwire.base import ProcessId
from orderwire.messaging.total.core.pdu import ChangeView, Member


class RelayAt(msgspec.Struct, frozen=True):
    """A relay's address and incarnation."""

    address: str
    incarnation: int


class Entrant(msgspec.Struct, frozen=True):
    """A live process, which may not yet be in a view."""

    member: Member
    installed: int = -1
    """The last view that it has installed."""


class StoredView(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The newest view, with the history that `next_view` needs."""

    number: int = 0
    members: tuple[Member, ...] = ()
    relay: RelayAt | None = None
    by: int = -1
    """The id of the member that proposed it."""
    former: tuple[ChangeView, ...] = ()
    """The views before it since the last that a majority of its members has installed, that one
    included, oldest first."""
    retired: dict[ProcessId, int] = {}
    """Free id → the first view without it."""

    def newest(self) -> ChangeView:
        """Internal: return this view as a command for ST."""
        return ChangeView(self.number, self.members)

    def since(self) -> tuple[ChangeView, ...]:
        """Return the views that a member may not have installed yet, including this one."""
        return (*self.former, self.newest()) if self.members else ()


def next_view(
    view: StoredView,
    alive: Mapping[ProcessId, Entrant],
    relays: Sequence[RelayAt],
    me: ProcessId,
    *,
    least: int = 1,
) -> StoredView | None:
    """Return the next view, or None if no change is needed or allowed.

    `relays`: the live relays, oldest first. A relay stays in use until it is gone.
    `least`: the number of members required for the first view.
    """
    relay = view.relay if view.relay in relays else relays[0] if relays else None
    if relay is None:
        return None
    old = _recent(view.since(), alive)
    if not any(_is_alive(member, alive) for each in old for member in each.members):
        # No earlier member is alive, so the group's state is lost and a new group begins.
        if len(alive) < least:
            return None
        first = tuple(sorted(entrant.member for entrant in alive.values()))
        return StoredView(number=view.number + 1, members=first, relay=relay, by=me)
    current = {member.process: member for member in view.members}
    stay = [member for member in view.members if _is_alive(member, alive)]
    settled = min((alive[member.process].installed for member in stay), default=-1)
    retired = dict(view.retired)
    members = list(stay)
    for process, entrant in sorted(alive.items()):
        if process not in current and retired.get(process, -1) <= settled:
            members.append(entrant.member)
            retired.pop(process, None)
    members.sort()
    chosen = tuple(members)
    if chosen == view.members and relay == view.relay:
        return None
    for process in current:
        if current[process] not in chosen:
            retired[process] = view.number + 1
    return StoredView(
        number=view.number + 1, members=chosen, relay=relay, by=me, former=old, retired=retired
    )


def _recent(
    views: tuple[ChangeView, ...], alive: Mapping[ProcessId, Entrant]
) -> tuple[ChangeView, ...]:
    """Return the views since the last that a majority of its members has installed."""
    for index in reversed(range(len(views))):
        view = views[index]
        installed = {each.member for each in alive.values() if each.installed >= view.number}
        if 2 * len(installed.intersection(view.members)) > len(view.members):
            return views[index:]
    return views


def _is_alive(member: Member, alive: Mapping[ProcessId, Entrant]) -> bool:
    entrant = alive.get(member.process)
    return entrant is not None and entrant.member == member
