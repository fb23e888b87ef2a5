"""Facts about all fields of a struct, which inference computes once instead of per value."""

from collections import Counter, defaultdict
from functools import cached_property
from typing import Any

from orderwire.pipeline.decoding import column_limit, kinds
from orderwire.pipeline.decoding.column_limit import FieldShare
from orderwire.pipeline.decoding.kinds import DEPTH_MAX, NAME_LENGTH_MAX, Kind


class RecordLayout:
    """One struct of a record's type."""

    def __init__(self, struct: Kind, *, is_nested: bool) -> None:
        self.struct = struct
        self._is_nested = is_nested
        self._record: dict[str, Any] = {}
        self._folded = Counter[str]()

    @cached_property
    def spellings(self) -> dict[str, str]:
        """The fields whose type no value has decided, by their names in lower case."""
        return {
            name.lower(): name
            for name, (_, kind) in reversed(self.struct.fields.items())
            if kind.declared
            or kind.written
            or not (kind.widens or kind.name in ("unknown", "json"))
        }

    def is_ambiguous(self, name: str, record: dict[str, Any]) -> bool:
        """Return whether an object also has this name in another case."""
        if record is not self._record:
            self._folded = Counter(map(str.lower, record))
            self._record = record
        return self._folded[name.lower()] > 1

    def admits(self, name: str, share: FieldShare) -> bool:
        """Return whether a topic may add a field to this struct, provided that it has room."""
        if len(name) > NAME_LENGTH_MAX or (self._is_large and share.is_nearly_used):
            return False
        is_exempt = share.own < column_limit.FIRST_FIELDS and not share.is_nearly_used
        return is_exempt or not (self._has_all_data_keys and column_limit.is_data_key(name))

    @cached_property
    def _is_large(self) -> bool:
        return self._is_nested and column_limit.is_large_object(self.struct)

    @cached_property
    def _has_all_data_keys(self) -> bool:
        found = list(filter(column_limit.is_data_key, self.struct.fields))
        return len(found) >= column_limit.DATA_KEYS_MAX


def count_new_fields(values: list[Any], known: Kind, depth: int = 0) -> int:
    """Estimate, in linear time, how many fields these values of one column would add."""
    if depth >= DEPTH_MAX or known.name == "json":
        return 0
    items: list[Any] = []
    fields: dict[str, list[Any]] = defaultdict(list)
    for value in values:
        if isinstance(value, dict) and known.name == "map":
            items += value.values()
        elif isinstance(value, dict):
            for name, each in value.items():
                fields[name].append(each)
        elif isinstance(value, list) and {*map(type, value)} - {type(None)} in ({dict}, {list}):
            items += value
    count = count_new_fields(items, known.element or kinds.UNKNOWN, depth + 1) if items else 0
    spellings = RecordLayout(known, is_nested=depth > 0).spellings if fields else {}
    for given, own in fields.items():
        name = given if given in known.fields else spellings.get(given.lower(), given)
        if (stray := kinds.stray_key(name, "object")) in known.fields:
            name = stray
        count += name not in known.fields
        if (kind := kinds.field_kind(known, name)).name != "string" or kinds.takes_strays(kind):
            count += count_new_fields(own, kind, depth + 1)
    return count
