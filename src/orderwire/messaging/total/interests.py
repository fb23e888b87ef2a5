"""The readers that members announce inside their group.

Discovery can drop a participant that is still in the view, for example after a cut between only
some hosts. Announcements travel in the total order, so they last exactly as long as the membership.
"""

from collections.abc import Collection

from orderwire.base import ProcessId
from orderwire.messaging.subscriptions import Subscriptions
from orderwire.messaging.total.payload import Greeting

CACHED_TOPICS_MAX = 65_536


class ReaderInterests:
    """The announced readers of the other members, by member id in the view."""

    def __init__(self) -> None:
        self._readers: dict[ProcessId, Subscriptions] = {}
        self._masks: dict[tuple[str, int], int] = {}

    def update(self, member: ProcessId, greeting: Greeting) -> None:
        """Apply a member's announcement. Raises RemoteProtocolError."""
        self._masks.clear()
        readers = self._readers.setdefault(member, Subscriptions(member))
        for token in greeting.closed:
            readers.remove(token)
        for subscribe in greeting.opened:
            readers.add(subscribe)

    def keep(self, members: Collection[ProcessId]) -> None:
        """Forget all other members."""
        self._masks.clear()
        self._readers = {each: self._readers[each] for each in members if each in self._readers}

    def tokens(self, member: ProcessId, topic: str, durability: int) -> list[int]:
        """Return the readers for which a member is in the `mask`."""
        readers = self._readers[member].of(topic)
        return [each.token for each in readers if each.durability <= durability]

    def mask(self, topic: str, durability: int) -> int:
        """Return the members with a reader for a writer of this topic and durability."""
        mask = self._masks.get((topic, durability))
        if mask is None:
            if len(self._masks) >= CACHED_TOPICS_MAX:
                self._masks.clear()
            mask = self._masks[topic, durability] = sum(
                1 << member
                for member, readers in self._readers.items()
                if any(each.durability <= durability for each in readers.of(topic))
            )
        return mask
