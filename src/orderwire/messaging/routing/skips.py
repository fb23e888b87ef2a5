"""Where each topic of a participant last left each member out."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from orderwire.base import ProcessId
from orderwire.base.caches import trim
from orderwire.messaging.control import TOPICS_MAX
from orderwire.messaging.routing.topic_index import NameIndex


@dataclass(slots=True)
class _Topic:
    destinations: int
    """Those of the latest samples, as a bit mask."""
    number: int = 0
    """The first message number for all other members."""
    joined: tuple[tuple[int, int], ...] = ()
    """Disjoint bit masks of destinations that were skipped earlier, each with its first number."""

    def readdress(self, destinations: int) -> None:
        joined = (*self.joined, (~self.destinations, self.number))
        self.joined = tuple(
            (members & destinations, number) for members, number in joined if members & destinations
        )
        self.destinations = destinations

    def first_number(self, member: ProcessId) -> int:
        if not self.destinations >> member & 1:
            return self.number
        return next((number for members, number in self.joined if members >> member & 1), 0)


class Skips:
    """The skips in one ordering domain. They are kept by topic name, so they outlast a writer.

    Args:
        next_number: Returns the number after that of this participant's last sample in the domain.
    """

    def __init__(self, next_number: Callable[[], int]) -> None:
        self._next_number = next_number
        self._topics: OrderedDict[str, _Topic] = OrderedDict()
        self._names: NameIndex[str] = NameIndex()

    def restart(self, next_number: Callable[[], int]) -> None:
        """Forget all skips, because the message numbers start again."""
        self._next_number = next_number
        self._topics.clear()
        self._names = NameIndex()

    def record(self, name: str, destinations: int) -> None:
        """Record that a topic's latest samples went only to the members in this bit mask."""
        topic = self._topics.get(name)
        if topic is None:
            topic = self._topics[name] = _Topic(destinations)
            self._names.add(name, name)
            for oldest, _ in trim(self._topics, TOPICS_MAX):
                self._names.remove(oldest, oldest)
        elif destinations != topic.destinations:
            self._topics.move_to_end(name)
            topic.readdress(destinations)
        topic.number = self._next_number()

    def first_number(
        self, member: ProcessId, pattern: str, may_read: Callable[[str], bool] = lambda name: True
    ) -> int:
        """Return the number from which a member was sent all samples that match a pattern."""
        names = filter(may_read, self._names.matching(pattern))
        return max((self._topics[name].first_number(member) for name in names), default=0)
