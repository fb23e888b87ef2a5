"""Keeps one source from changing the type of a column that it shares with others."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.ingestion.typed.landing import Inferred, Landing, StagedRows
from orderwire.pipeline.ingestion.typed.task import DecodeTask, Part
from orderwire.pipeline.spark.steps import Steps

_Path = tuple[str | None, ...]
"""Field names, and None for the element of an array or a map."""


@dataclass
class StableLanding(Landing):
    """Freezes each column that a batch would change, so that misfits go to stray columns."""

    keeps_types: bool = False
    """Whether to do so. A number can always become a wider number."""

    def __post_init__(self) -> None:
        self._kept: dict[_Path, Kind] = {}

    def staging(self, task: DecodeTask, parts: Sequence[Part]) -> Steps[StagedRows]:
        """See `Landing.staging`. `kind` must be the stored type."""
        self._kept = {}
        return super().staging(task, parts)

    def infer(self, task: DecodeTask, parts: Sequence[Part]) -> Steps[Inferred]:
        """See `Landing.infer`."""
        while True:
            start = task.kind
            for path in sorted(self._kept, key=len):
                start = _with_part(start, path, structs.replace(self._kept[path], frozen=True))
            kind, reports = yield from super().infer(replace(task, kind=start), parts)
            changes = dict(_changes(self.kind, kind)) if self.keeps_types else {}
            if changes.keys() <= self._kept.keys():
                break
            task.discard(reports)
            self._kept |= changes
        for path, stored in self._kept.items():
            kind = _with_part(kind, path, structs.replace(_part(kind, path), frozen=stored.frozen))
        return kind, reports


def _changes(stored: Kind, new: Kind, path: _Path = ()) -> Iterator[tuple[_Path, Kind]]:
    if not kinds.is_stored(stored) or {stored.name, new.name} <= {*kinds.NUMBERS}:
        return
    if (stored.name, stored.union) != (new.name, new.union):
        yield path, stored
    elif stored.element and new.element:
        yield from _changes(stored.element, new.element, (*path, None))
    else:
        for name in stored.fields.keys() & new.fields.keys():
            yield from _changes(stored.fields[name][1], new.fields[name][1], (*path, name))


def _part(kind: Kind, path: _Path) -> Kind:
    for step in path:
        inner = kind.element if step is None else kind.fields.get(step, ("", None))[1]
        kind = inner or kinds.UNKNOWN
    return kind


def _with_part(kind: Kind, path: _Path, part: Kind) -> Kind:
    if not path:
        return part
    step = path[0]
    rest = path[1:]
    if step is None:
        return structs.replace(kind, element=kind.element and _with_part(kind.element, rest, part))
    if step not in kind.fields:
        return kind
    column, inner = kind.fields[step]
    fields = kind.fields | {step: (column, _with_part(inner, rest, part))}
    return structs.replace(kind, fields=fields)
