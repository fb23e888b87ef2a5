"""Collect the effects of one call into a replica."""

from collections import deque

import msgspec

from orderwire.broker.replication.effects import Effect, Effects, Event, ReportEvent, Tell
from orderwire.broker.replication.view import BrokerId


class Outbox:
    """Effects in order. The replica handles messages to itself within the same call."""

    def __init__(self, me: BrokerId) -> None:
        self.me = me
        self.mine: deque[msgspec.Struct] = deque()
        """Messages to this replica. Must be drained before `take`."""
        self._effects: Effects = []

    def tell(self, to: BrokerId, message: msgspec.Struct) -> None:
        """Send a message, possibly to this replica."""
        if to == self.me:
            self.mine.append(message)
        else:
            self._effects.append(Tell(to, message))

    def add(self, effect: Effect) -> None:
        """Append an effect."""
        self._effects.append(effect)

    def note(self, event: Event) -> None:
        """Report an event."""
        self._effects.append(ReportEvent(event))

    def extend(self, effects: Effects) -> None:
        """Append several effects."""
        self._effects += effects

    def take(self) -> Effects:
        """Return and clear the collected effects."""
        assert not self.mine, "messages to ourselves are handled first"
        effects, self._effects = self._effects, []
        return effects
