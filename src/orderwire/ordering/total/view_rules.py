"""The view service's rules for choosing the next membership view. [S003:dec.1]

A view must have a member that knows the order of everything that was delivered. A *unanimous*
member delivers only in epochs that all members have completed, so any number of those may fail.
Members of release 0.6.0 and older wait only for a majority. If one of them fails, the next view
needs a majority of every view since the last that a majority of its members has installed.

An id is reused by another incarnation only after all remaining members have installed a view
without the old one. Only the view service knows which members are alive and what each has
installed, and only it may change a view.

A member that leaves cleanly reports the last epoch it completed. A proposer that has completed that
epoch knows every order that the leaver confirmed, so the leaver no longer counts in any view.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from orderwire.kernel import ProcessId
from orderwire.ordering.total.pdu import ChangeView, Epoch, Member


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
    left: Collection[Member] = (),
    unanimous: Collection[Member] = (),
) -> StoredView | None:
    """Return the next view, or None if no change is needed or allowed.

    `relays`: the live relays, oldest first. A relay stays in use until it is gone.
    `least`: the number of members required for the first view.
    `left`: the result of `discounted` for the proposer, which must be in `view`.
    `unanimous`: the members, alive or not, that are known to have `TotalSettings.unanimous`.
    """
    relay = view.relay if view.relay in relays else relays[0] if relays else None
    if relay is None:
        return None
    old = _needed(view.since(), alive, left)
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
    if not all(may_follow(chosen, each, left, unanimous) for each in old):
        return None
    for process in current:
        if current[process] not in chosen:
            retired[process] = view.number + 1
    return StoredView(
        number=view.number + 1, members=chosen, relay=relay, by=me, former=old, retired=retired
    )


def discounted(leavers: Mapping[Member, Epoch], epoch: Epoch) -> set[Member]:
    """Return the clean leavers that a member in this epoch does not need for a majority."""
    return {member for member, last in leavers.items() if last <= epoch}


def is_majority(members: Collection[Member], view: ChangeView, left: Collection[Member]) -> bool:
    """Return whether `members` include a majority of the view's members that have not left."""
    voters = set(view.members).difference(left)
    return not voters or 2 * len(voters.intersection(members)) > len(voters)


def may_follow(
    members: Collection[Member],
    view: ChangeView,
    left: Collection[Member],
    unanimous: Collection[Member],
) -> bool:
    """Return whether these members know every order that the view's other members delivered in."""
    failed = set(view.members).difference(members, left)
    return failed.issubset(unanimous) or is_majority(members, view, left)


def without_majority(
    view: StoredView,
    alive: Mapping[ProcessId, Entrant],
    left: Collection[Member],
    unanimous: Collection[Member] = (),
) -> ChangeView | None:
    """Return a view that has lost its majority and so prevents every later one, if any."""
    old = _needed(view.since(), alive, left)
    survivors = [member for each in old for member in each.members if _is_alive(member, alive)]
    return next(
        (each for each in old if survivors and not may_follow(survivors, each, left, unanimous)),
        None,
    )


def _needed(
    views: tuple[ChangeView, ...], alive: Mapping[ProcessId, Entrant], left: Collection[Member]
) -> tuple[ChangeView, ...]:
    """Return the views since the last that a majority of its members has installed."""
    for index in reversed(range(len(views))):
        each = views[index]
        installed = [
            entrant.member for entrant in alive.values() if entrant.installed >= each.number
        ]
        if is_majority(installed, each, left):
            return views[index:]
    return views


def _is_alive(member: Member, alive: Mapping[ProcessId, Entrant]) -> bool:
    entrant = alive.get(member.process)
    return entrant is not None and entrant.member == member
