"""A key-value store with compare-and-set."""

from msgspec import Struct

from orderwire import Persistent, SelectiveTotal, Topic


class Command(Struct):
    key: str
    value: str | None = None  # None only reads
    expected: str | None = None  # None sets the value in any case


class Store(Struct):
    values: dict[str, str] = {}

    def apply(self, command: Command) -> str:
        found = self.values.get(command.key, "")
        if command.value is not None and command.expected in (None, found):
            self.values[command.key] = command.value
        return found


ORDER = SelectiveTotal(voters=("a", "b", "c"))
COMMANDS = Topic("store", ORDER, type=Command, durability=Persistent())
