"""Maximum bipartite matching with capacities. It imports nothing from Orderwire."""

from collections.abc import Sequence


class BinMatching:
    """Assigns items to bins. A later item may move an earlier one, but never evicts it."""

    def __init__(self, capacities: Sequence[int]) -> None:
        self._capacities = capacities
        self._contents: list[list[Sequence[int]]] = [[] for _ in capacities]

    def add(self, choices: Sequence[int]) -> bool:
        """Assign an item to one of these bins, and return whether that was possible."""
        return self._augment(choices, set())

    def filled(self, index: int) -> int:
        """Return the number of items in a bin."""
        return len(self._contents[index])

    def _augment(self, choices: Sequence[int], visited: set[int]) -> bool:
        fresh = [index for index in choices if index not in visited]
        visited.update(fresh)
        for index in fresh:
            if self.filled(index) < self._capacities[index]:
                self._contents[index].append(choices)
                return True
        for index in fresh:
            for position, other in enumerate(self._contents[index]):
                if self._augment(other, visited):
                    self._contents[index][position] = choices
                    return True
        return False
