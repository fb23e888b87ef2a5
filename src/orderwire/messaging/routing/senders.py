"""Keeps a message's source and topic fixed while it waits in an ordering core.

A core knows only member ids and topic numbers. Both are reused, and discovery announcements, which
no certificate covers, can rename an id at any time. A name is checked when its connection opens, so
it is valid for exactly the messages that arrive until that connection ends.
"""

from collections.abc import Sequence
from typing import NamedTuple

from orderwire.base import ProcessId
from orderwire.messaging.routing.route_table import Route, Routes

FORMER_MAX = 16
"""Ended connections remembered per member id. Messages that still wait from older ones are lost."""


class Former(NamedTuple):
    """A member's identity and routes for the messages that arrived until `until`."""

    until: int
    name: str
    incarnation: int
    routes: dict[int, Route]

    def route(self, number: int) -> Route | None:
        """Return the topic with this number and those of its readers that are still open."""
        topic, readers, schema = self.routes.get(number, ("", (), None))
        readers = tuple(each for each in readers if not getattr(each, "closed", False))
        return (topic, readers, schema) if readers else None


class Senders:
    """The former holders of member ids in one ordering domain."""

    def __init__(self, names: Sequence[str], routes: Routes) -> None:
        self._names = names
        self._routes = routes
        self._former: dict[ProcessId, list[Former]] = {}

    def end(self, member: ProcessId, incarnation: int, now: int) -> None:
        """Keep the present identity and routes for all that has arrived from this member."""
        ended = Former(now, self._names[member], incarnation, dict(self._routes.get(member, {})))
        former = self._former.setdefault(member, [])
        if former and former[-1][1:] == ended[1:]:
            former.pop()
        former.append(ended)
        if len(former) > FORMER_MAX:
            former[:2] = [Former(former[1].until, "", 0, {})]

    def former(self, member: ProcessId, arrived: int) -> Former | None:
        """Return the sender of a message, unless it arrived on the member's present connection."""
        former = self._former.get(member)
        if former is None or arrived > former[-1].until:
            return None
        return next(each for each in former if arrived <= each.until)
