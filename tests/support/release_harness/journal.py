"""The replicated service of the fixture `replicas`, for its capture and its tests."""

from typing import ClassVar

from msgspec import Struct
from service_harness.voter_groups import ORDER

from orderwire import Persistent, Replica, Topic


class Entry(Struct):
    number: int


class Journal(Struct):
    numbers: list[int] = []
    applied: ClassVar[list[int]] = []
    """What all replicas of this process have applied, as opposed to loaded from a snapshot."""

    def apply(self, entry: Entry) -> int:
        self.numbers.append(entry.number)
        self.applied.append(entry.number)
        return sum(self.numbers)


ENTRIES = Topic("journal", ORDER, type=Entry, durability=Persistent(retention_ms=-1))


async def start_voter(group, folder, name):
    return await group.start(name, state=folder / f"{name}.votes")


def replica(participant, folder, name):
    return Replica(participant, ENTRIES, Journal(), snapshot=folder / f"{name}.snapshot")
