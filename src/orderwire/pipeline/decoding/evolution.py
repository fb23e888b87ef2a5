"""How a table's type follows its writers' schemas, so that equal values are stored alike.

`with_writer` gives the table's type for a writer, and `aligned` the writer's type in that table.
`conversion.converted` converts the stored rows to the first, and new records to the second.
"""

import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import column_limit, kinds, versions
from orderwire.pipeline.decoding.kinds import INTEGERS, TEMPORAL, UNKNOWN, Kind, field_kind

UNWRAPPED = Kind("json", union=True)
"""The JSON text of a union's value, without the name of its branch."""
_PROMOTIONS = (("int", "long", "float", "double"), ("string", "bytes"))
"""Avro reads each of these types as the later ones."""


class SchemaType(NamedTuple):
    """The type in a writer's schema."""

    kind: Kind
    text: bool
    """Its values are JSON."""
    is_ros: bool = False
    """Its retyped fields follow the rules of `versions`."""

    def keyed_for(self, stored: Kind) -> Kind:
        """Return the writer's type with the keys that its fields have in a table's type."""
        written = kinds.respelled(self.kind, stored, text=self.text)
        return versions.with_strays(written, stored) if self.is_ros else written


def with_writer(stored: Kind, writer: SchemaType, *, declared_only: bool = False) -> Kind:
    """Return the type of a table that also holds a writer's records."""
    written = kinds.as_written(writer.keyed_for(stored))
    evolved = _evolved(
        stored, written, column_limit.writers_share(stored).fields_max, kinds.RESERVED
    )
    return kinds.declared_part(evolved) if declared_only else evolved


def joined(one: Kind, other: Kind) -> Kind:
    """Combine the types that a transform has received from two topics."""
    both = _evolved(one, kinds.as_inferred(other), column_limit.TABLE_FIELDS_MAX, _reserved(other))
    return replace(both, owners=other.owners | one.owners)


def redeclared(committed: Kind, declared: Kind) -> Kind:
    """Return the type that a transform receives next. Declared types take precedence."""
    reserved = _reserved(committed)
    merged = kinds.merge(kinds.merge(kinds.EMPTY, declared, reserved), committed, reserved)
    return annotated(replace(merged, notation=declared.notation), committed)


def _reserved(committed: Kind) -> set[str]:
    """Return the reserved column names, except those that the table's fields already have.

    A field keeps a name that a later release has reserved.
    """
    return kinds.RESERVED - {column.lower() for column, _ in committed.fields.values()}


def _evolved(stored: Kind, written: Kind, fields_max: int, reserved: Iterable[str]) -> Kind:
    stored = _adapted(stored, written)
    return kinds.evolve(stored, aligned(written, stored), fields_max, reserved)


def _adapted(stored: Kind, written: Kind) -> Kind:
    """Adapt a table's type to a writer where a wider type is not enough: unions and units."""
    if "unknown" in (stored.name, written.name) or written.branch == "null":
        return stored
    if stored.frozen and not (stored.fields or stored.element):
        return stored
    if stored.branch == "null" and not stored.declared:
        return UNKNOWN
    if is_union(stored, written):
        return _with_branches(replace(stored, union=True), written)
    if written.union:
        if stored.declared or stored.frozen or stored.name == "json":
            return stored
        name = branch_of(stored, written)
        only = {name: (name, replace(stored, branch=name))}
        return _with_branches(Kind("struct", fields=only, union=True), written)
    if stored.element and written.element:
        return replace(stored, element=_adapted(stored.element, written.element))
    if stored.fields:
        fields = {
            name: (column, _adapted(kind, field_kind(written, name)))
            for name, (column, kind) in stored.fields.items()
        }
        return replace(stored, fields=fields)
    return _with_unit(stored, written)


def _with_branches(union: Kind, written: Kind) -> Kind:
    fields = dict(union.fields)
    for name, (target, kind) in branches(written, union).items():
        if target in fields:
            column, stored = fields[target]
            if not stored.declared and any(
                name in each[each.index(target) + 1 :] for each in _PROMOTIONS if target in each
            ):
                del fields[target]
                target = column = name
            fields[target] = column, _adapted(stored, kind)
    return replace(union, fields=fields)


def _with_unit(stored: Kind, written: Kind) -> Kind:
    if stored.name in INTEGERS and written.name in INTEGERS and written.unit:  # a time of day
        if stored.declared and stored.name != "long":  # too small for microseconds
            return replace(stored, unit=stored.unit or "ms")
        return replace(stored, unit=_finer(unit_of(stored), written.unit))
    if stored.declared:
        return stored
    if stored.name in INTEGERS and written.name in TEMPORAL and written.unit:
        if stored.unit:
            return replace(stored, name="long", unit=_finer(stored.unit, written.unit))
        return written if stored.written else stored
    if stored.name in TEMPORAL and written.name in TEMPORAL:
        name = max(stored.name, written.name, key=TEMPORAL.index)
        unit = "" if stored.name == "date" != name else stored.unit
        return replace(stored, name=name, unit=unit or written.unit)
    if (stored.name, written.name) == ("binary", "decimal") and stored.written and written.unit:
        return written
    return stored


def _finer(*units: str) -> str:
    return min(filter(None, units), key=EPOCH_MICROSECONDS.__getitem__)


def unit_of(time: Kind) -> str:
    """Return the unit of an integer column that holds times of day; empty if it has none yet.

    Release 0.3.0 recorded neither unit nor branch, but Avro has only one unit per integer type.
    """
    if time.unit or time.branch or time.declared or not time.written:
        return time.unit
    return "ms" if time.name == "int" else "us"


def aligned(written: Kind, stored: Kind) -> Kind:
    """Return a writer's type with the branches and the units of the table's type."""
    if written.branch == "null":
        return stored if kinds.is_stored(stored) else written
    if stored.name in ("unknown", "json") or written.name == "unknown":
        return written
    if stored.union and (written.union or written.branch):
        pairs = branches(written, stored).values()
        return Kind("struct", fields=_aligned(pairs, stored), written=written.written, union=True)
    if written.union:
        return UNWRAPPED if stored.declared else written
    if written.element and stored.element:
        return replace(written, element=aligned(written.element, stored.element))
    if written.fields:
        fields = ((name, kind) for name, (_, kind) in written.fields.items())
        return replace(written, fields=_aligned(fields, stored))
    if written.name in INTEGERS and stored.name in INTEGERS:
        if written.unit and stored.unit and written.unit != stored.unit:
            return replace(written, name="long", unit=stored.unit)
        return written
    if written.name in INTEGERS:
        converts = stored.name == "double" or (stored.name in TEMPORAL and stored.unit)
    elif written.name in TEMPORAL:
        counted = stored.name in INTEGERS and stored.unit
        converts = counted or (stored.name in TEMPORAL and stored.name != written.name)
    else:
        converts = (written.name, stored.name) == ("binary", "decimal") and stored.unit
    if converts and not stored.declared:
        return replace(written, name=stored.name, digits=stored.digits, unit=stored.unit)
    return written


def _aligned(fields: Iterable[tuple[str, Kind]], stored: Kind) -> dict[str, tuple[str, Kind]]:
    return {
        name: (stored.fields.get(name, (name,))[0], aligned(kind, field_kind(stored, name)))
        for name, kind in fields
    }


def is_union(stored: Kind, other: Kind) -> bool:
    """Return whether a column holds a union, which another type can show for an unmarked one."""
    if stored.union or stored.branch or stored.name != "struct":
        return stored.union
    if other.union:
        return not stored.fields.keys().isdisjoint(other.fields)
    return other.branch in stored.fields and other.branch not in other.fields


def branches(kind: Kind, union: Kind) -> dict[str, tuple[str, Kind]]:
    """Return for each branch of a type, or for its only one, its name in a union and its type."""
    if kind.union:
        own = {name: each for name, (_, each) in kind.fields.items()}
    else:
        own = {branch_of(kind, union): kind}
    free = union.fields.keys() - own.keys()
    found = {}
    for name, each in own.items():
        family = next((names for names in _PROMOTIONS if name in names), ())
        others = [] if name in union.fields else [other for other in family if other in free]
        found[name] = [name, *others][-1], each
        free.discard(found[name][0])
    return found


def branch_of(kind: Kind, union: Kind) -> str:
    """Name the branch that the values of a single type take."""
    if kind.branch in union.fields or (kind.branch and kind.fields):
        return kind.branch
    alike = {
        name: (len(each.fields.keys() & kind.fields.keys()), name == kind.name)
        for name, (_, each) in union.fields.items()
        if each.name == kind.name and (each.fields.keys() & kind.fields.keys() or not kind.fields)
    }
    own = kind.branch or {"binary": "bytes"}.get(kind.name, kind.name)
    return max(alike, key=alike.__getitem__, default=own)


def loosened(kind: Kind, column: tuple[str, ...], only: str = "") -> Kind:
    """Give an undeclared column a type that also holds the value that its type would change.

    With `only`, the column must still have the type of that name.
    """

    def change(each: Kind, path: tuple[str, ...]) -> Kind:
        if path != column or each.declared or each.frozen or only not in ("", each.name):
            return each
        if each.widens and each.name == "double" and not only:  # fractions become strays
            return replace(each, name="long", frozen=True)
        if each.name in TEMPORAL and each.unit:
            return replace(each, name="long")
        return kinds.JSON if each.unit or each.name == "double" else each

    return kinds.transformed(kind, change)


def written_part(kind: Kind, earlier: Kind) -> Kind:
    """Return the fields that a schema has given a type, in this run or an earlier one.

    `annotated` needs them.
    """

    def change(each: Kind, _: object) -> Kind:
        fields = {n: f for n, f in each.fields.items() if f[1].written or f[1].declared}
        return replace(each, fields=fields, widens=False)

    given = kinds.widen(kinds.transformed(kind, change), earlier, sys.maxsize, ())
    return replace(given, owners=earlier.owners | column_limit.stored_owners(kind, kind.owners))


def annotated(stored: Kind, known: Kind) -> Kind:
    """Add to the type of columns what an earlier run knew about their writers and topics."""
    if stored.name in INTEGERS and known.name in INTEGERS:
        stored = replace(stored, unit=stored.unit or known.unit)
    if stored.name != known.name or stored.union > known.union:
        return stored
    fields = {
        name: (column, annotated(kind, field_kind(known, name)))
        for name, (column, kind) in stored.fields.items()
    }
    return replace(
        stored,
        element=stored.element and annotated(stored.element, known.element or UNKNOWN),
        fields=fields,
        written=known.written and not stored.declared,
        widens=stored.widens and not known.written,
        unit=stored.unit or known.unit,
        branch=known.branch,
        union=known.union,
        owners=column_limit.stored_owners(stored, known.owners),
    )


def rescaled(old: Kind, new: Kind, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the integer columns whose unit differs between two types."""
    if old.name in INTEGERS and new.name in INTEGERS and new.unit:
        if unit_of(old) not in ("", new.unit):
            yield path
    elif old.element and new.element:
        yield from rescaled(old.element, new.element, path)
    for name, (column, kind) in old.fields.items():
        yield from rescaled(kind, field_kind(new, name), (*path, column))
