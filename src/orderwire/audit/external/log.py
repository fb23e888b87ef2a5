"""Converting a log's names and ids to the numbered columns that the audit kernels read."""

import re
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.external.reader import (
    FIELDS,
    LIST_SEPARATOR,
    EventFile,
    FilePart,
    missing_column,
    read_part,
)
from orderwire.audit.external.times import time_ranks
from orderwire.audit.kernels.columns import DELIVER, OTHER, SEND, Columns
from orderwire.base.tabular.arrays import I64, Bools, whole
from orderwire.base.tabular.locations import Location
from orderwire.trace.errors import TraceError

SIMILAR_NAMES_MAX = 5
"""Groups of similar names that a note lists."""
NO_TIMES = (
    "no time column was used, so the order of the rows counts; select one with --column time=NAME"
)
IN_SEVERAL_FILES = (
    "process {!r} is in several files or partitions without times; add a time column, or "
    "concatenate them in order"
)
SORTED_BY_TIME = (
    "{}: earlier than the process's previous row, so rows were sorted by time; if a clock was set "
    "back, keep the order of the rows with --column time="
)
SAME_TIME = (
    "{}: two events of an unsorted process have the same time; list its events in order, or log "
    "finer times"
)
_KINDS = {"send": SEND, "deliver": DELIVER, "ignore": OTHER}
_SENDS = ("send", "sent", "publish", "published", "pub", "produce", "write", "tx")
_DELIVERIES = ("deliver", "delivered", "receive", "received", "recv", "consume", "read", "rx")


class LogFormat(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How to read a log. Raises TraceError for an unknown field or meaning."""

    columns: Mapping[str, str] = {}
    """Column names by field. An empty name disables an optional field."""
    events: Mapping[str, str] = {}
    """Values of the event column, and their meaning: `send`, `deliver` or `ignore`."""
    time_format: str | None = None
    """A `strptime` format."""

    def __post_init__(self) -> None:
        for field in self.columns:
            if field not in FIELDS:
                raise TraceError(f"unknown field {field!r}; expected one of {', '.join(FIELDS)}")
        for word, meaning in self.events.items():
            if meaning not in _KINDS:
                raise TraceError(f"--event {word}={meaning}: expected VALUE=send|deliver|ignore")


def _encode(values: pa.Array) -> tuple[I64, pa.Array]:
    encoded = values.dictionary_encode()
    return encoded.indices.to_numpy().astype(np.int64), encoded.dictionary


def meanings(words: Iterable[str], events: Mapping[str, str]) -> dict[str, int]:
    """Return the kind of each known event in a log that uses these words."""
    known = dict.fromkeys(_SENDS, SEND) | dict.fromkeys(_DELIVERIES, DELIVER)
    mapped = {word.strip().lower(): _KINDS[meaning] for word, meaning in events.items()}
    if DELIVER in mapped.values() or {"deliver", "delivered"} & {*words}:
        # "receive" may then be the arrival of a message that is delivered later.
        known = {word: kind for word, kind in known.items() if word not in _DELIVERIES[2:]}
    return known | mapped


def similar_note(what: str, names: Iterable[str]) -> list[str]:
    """Return a note if some names differ only in case or spaces."""
    groups: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        groups.setdefault("".join(name.split()).casefold(), []).append(name)
    similar = [" and ".join(map(repr, each[:3])) for each in groups.values() if each[1:]]
    more = len(similar) - SIMILAR_NAMES_MAX
    note = (
        f"{what} that differ only in case or spaces count as different, which can hide "
        f"violations: {'; '.join(similar[:SIMILAR_NAMES_MAX])}"
        + (f"; and {more:,} more" if more > 0 else "")
    )
    return [note] if similar else []


def plain_ids(ids: pa.Array) -> pa.Array:
    """Return message ids in lower case and without spaces."""
    return pc.replace_substring(pc.utf8_lower(ids), " ", "")


class EventLog:
    """The events of one run, sorted by process and by their order within the process.

    A position in `columns` is an index into `rows`. A message's number is the position of its
    send; without a send it is that of its first delivery, and its source is -1.
    """

    def __init__(
        self, files: Iterable[Location | EventFile | FilePart], layout: LogFormat | None = None
    ) -> None:
        """Read the files, unless they have been read. Raises TraceError and OSError."""
        layout = layout or LogFormat()
        parts = [_part(file, layout) for file in files]
        self.files = [part.name for part in parts]
        self.notes = [note for part in parts for note in part.notes]
        self.unordered = ""
        """Why the order of some process's events cannot be determined, if so."""
        self.used_columns, self.ignored_columns = column_usage(parts, layout)
        self.rows = _concatenated(parts)
        del parts
        kinds = self._kinds(layout.events)
        self.ignored = int(np.count_nonzero(kinds == OTHER))
        self.rows = self.rows.append_column("kind", pa.array(kinds)).filter(kinds != OTHER)
        if not len(self.rows):
            raise TraceError(f"no sends or deliveries in {', '.join(self.files)}")
        for field in ("process", "message"):
            self._require(field, "every send and delivery needs one")
        names = pc.unique(self.rows["process"]).sort()
        self.names: list[str] = names.to_pylist()
        process = pc.index_in(self.rows["process"], names).to_numpy().astype(np.int64)
        times = self._times(layout.time_format)
        order = self._order(process, times)
        self.rows = self.rows.drop_columns(["event", "time", "unit"]).take(order).combine_chunks()
        by_sender = not self._empty("sender")[self.rows["kind"].to_numpy() == DELIVER].all()
        times = order if times is None else times[order]
        self.columns = self._numbered(process[order], times, by_sender=by_sender)
        self.destinations, self.destinations_of = self._destinations()
        """A sparse matrix of lists × processes, and the list of each send's row."""
        self.notes += similar_note(
            "names", [*self.names, *pc.unique(self.rows["sender"]).to_pylist()]
        )
        self.notes += similar_note("message ids", self._similar_ids())

    def where(self, row: int) -> str:
        """Return a row's file and line."""
        return f"{self.files[self.cell('file', row)]}, line {self.cell('line', row)}"

    def cell(self, field: str, row: int) -> Any:
        """Return one value of a row."""
        return self.rows[field][row].as_py()

    def _similar_ids(self) -> list[str]:
        """Return the ids of deliveries without a send, and of sends, that resemble each other."""
        if not (unmatched := self.columns.source < 0).any():
            return []
        ids = whole(self.rows, "message")
        plain, sent = plain_ids(ids), self.columns.kind == SEND
        common = pc.unique(
            plain.filter(sent).filter(pc.is_in(plain.filter(sent), plain.filter(unmatched)))
        )
        similar: list[str] = pc.unique(ids.filter(pc.is_in(plain, common))).to_pylist()
        return similar

    def _empty(self, field: str) -> Bools:
        return np.asarray(pc.equal(self.rows[field], ""), np.bool_)

    def _require(self, field: str, remedy: str) -> None:
        if (empty := self._empty(field)).any():
            raise TraceError(f"{self.where(int(empty.argmax()))}: no {field}; {remedy}")

    def _kinds(self, events: Mapping[str, str]) -> I64:
        codes, distinct = _encode(pc.utf8_lower(whole(self.rows, "event")))
        words = distinct.to_pylist()
        known = meanings(words, events)
        for code, word in enumerate(words):
            if word not in known:
                raise TraceError(
                    f"{self.where(int(np.argmax(codes == code)))}: event {word!r} is neither send "
                    f"nor deliver; pass --event {word + '=ignore'!r}, or =send or =deliver"
                )
        return np.array([known[word] for word in words], np.int64)[codes]

    def _times(self, time_format: str | None) -> I64 | None:
        if self._empty("time").all():
            self.notes.append(NO_TIMES)
            return None
        self._require("time", "fill it in, or use the order of the rows with --column time=")
        return time_ranks(whole(self.rows, "time"), time_format, self.where)

    def _order(self, process: I64, times: I64 | None) -> I64:
        file = self.rows["unit"].to_numpy()
        if times is None:
            order = np.argsort(process, kind="stable")
            split = order[1:][(np.diff(process[order]) == 0) & (np.diff(file[order]) != 0)]
            if len(split):
                self.unordered = IN_SEVERAL_FILES.format(self.names[process[split[0]]])
            return order
        begins = np.full(file.max() + 1, len(times))
        np.minimum.at(begins, file, times)
        order = np.lexsort((begins[file], process))
        same = np.diff(process[order]) == 0
        back = order[1:][same & (np.diff(times[order]) < 0)]
        if not len(back):
            return order
        self.notes.append(SORTED_BY_TIME.format(self.where(back[0])))
        order = order[np.lexsort((times[order], process[order]))]
        tied = order[1:][same & (np.diff(times[order]) == 0)]
        if len(tied := tied[np.isin(process[tied], process[back])]):
            self.unordered = SAME_TIME.format(self.where(tied[0]))
        return order

    def _numbered(self, process: I64, times: I64, *, by_sender: bool) -> Columns:
        kind = self.rows["kind"].to_numpy().astype(np.int8)
        ids = whole(self.rows, "message")
        if by_sender:
            senders = pc.if_else(kind == SEND, self.rows["process"], self.rows["sender"])
            self.rows = self.rows.drop_columns("sender").append_column("sender", senders)
            self._require("sender", "fill it in, or ignore the column with --column sender=")
            ids = pc.binary_join_element_wise(whole(self.rows, "sender"), ids, "\0")
        message, distinct = _encode(ids)
        position, sends = np.arange(len(kind)), np.flatnonzero(kind == SEND)
        first = np.empty(len(distinct), np.int64)
        for rows in (position[::-1], sends[::-1]):
            first[message[rows]] = rows
        number = first[message]
        for row in sends[process[number[sends]] != process[sends]][:1]:
            raise TraceError(
                f"{self.where(row)}: message {self.cell('message', row)!r} was also sent by "
                f"another process ({self.where(number[row])}); if ids are unique only per sender, "
                "pass --column sender=NAME"
            )
        kind[sends[number[sends] != sends]] = OTHER
        unused = np.zeros(len(kind), np.int64)
        return Columns(
            process=process,
            position=position,
            kind=kind,
            time_ns=2 * times + (kind == DELIVER),
            clock_ns=unused,
            source=np.where(kind[number] == SEND, process[number], -1),
            number=number,
            stamp_ns=unused,
            arrived_ns=unused,
            reason=np.full(len(kind), OTHER, np.int8),
            destinations=pa.repeat(b"", len(kind)),
        )

    def _destinations(self) -> tuple[Any, I64]:
        """Parse the lists of destinations, and add those without events to `names`."""
        from scipy.sparse import csr_matrix, vstack

        sends, number = np.flatnonzero(self.columns.kind != DELIVER), self.columns.number
        codes, texts = _encode(whole(self.rows, "destinations").take(sends))
        ids = {name: at for at, name in enumerate(self.names)}
        members, bounds = array("q"), [0]
        for text in texts.to_pylist():
            members.extend({ids.setdefault(name, len(ids)) for name in split_names(text, ids)})
            bounds.append(len(members))
        self.names = list(ids)
        lists = csr_matrix(
            (np.ones(len(members), np.bool_), members, bounds), (len(texts), len(ids))
        )
        chosen = np.zeros(len(number), np.int64)
        chosen[sends] = codes
        # A retry, or a row per destination, can add to the list of the first send.
        if (several := np.isin(number[sends], number[sends][codes != chosen[number[sends]]])).any():
            firsts, which = np.unique(number[sends[several]], return_inverse=True)
            marks = np.ones(len(which), np.bool_), (which, codes[several])
            lists = vstack([lists, csr_matrix(marks, (len(firsts), len(texts))) @ lists], "csr")
            chosen[firsts] = len(texts) + np.arange(len(firsts))
        lists.sort_indices()
        return lists, chosen


def _part(file: Location | EventFile | FilePart, layout: LogFormat) -> FilePart:
    if isinstance(file, FilePart):
        return file
    return read_part(
        file if isinstance(file, EventFile) else EventFile(file, str(file)), layout.columns
    )


def column_usage(
    parts: Sequence[FilePart], layout: LogFormat
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the columns that were used, by field, and the others."""
    pairs = dict.fromkeys(pair for part in parts for pair in part.columns.items())
    used = {field: [name for name, use in pairs if use == field] for field in (*FIELDS, "position")}
    header = dict.fromkeys(name for name, _ in pairs)
    for field, name in layout.columns.items():
        if name and header and not used[field]:
            raise missing_column(parts[0].name, field, layout.columns, header)
    ignored = [name for name in header if not any(name in names for names in used.values())]
    return {field: names for field, names in used.items() if names}, ignored


def _concatenated(parts: Sequence[FilePart]) -> pa.Table:
    """Add `file`, and `unit`: the file or topic partition within which rows are in order."""
    file = np.repeat(np.arange(len(parts)), [len(part.rows) for part in parts])
    rows = pa.concat_tables([part.rows for part in parts], promote_options="default")
    rows = rows.append_column("file", pa.array(file))
    if "log" not in rows.column_names:
        return rows.append_column("unit", rows["file"])
    logs = pc.index_in(rows["log"], pc.unique(rows["log"]).drop_null().sort()).cast(pa.int64())
    rows = rows.append_column("unit", pc.coalesce(pc.add(logs, len(parts)), rows["file"]))
    return rows.sort_by([("unit", "ascending"), ("offset", "ascending")]).drop_columns(
        ["log", "offset"]
    )


def split_names(text: str, known: Mapping[str, int]) -> list[str]:
    """Split a list of names, but never the name of a known process."""
    if text in known:
        return [text]
    names = [text]
    for separator in (LIST_SEPARATOR, "[;|]", ",", r"\s+"):
        names = [
            part.strip()
            for name in names
            for part in ([name] if name in known else re.split(separator, name))
        ]
        names = [name if name in known else name.strip("[]'\"") for name in names]
    return [name for name in names if name]
