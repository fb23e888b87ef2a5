"""A trace's violations as sentences. Events refer to members and messages by their ids."""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow.compute as pc

from orderwire.audit.batch.source import TraceSource
from orderwire.audit.kernels.columns import NEEDED
from orderwire.audit.kernels.lives import LIFE_BITS, lined_up, lives_of
from orderwire.base.tabular.locations import Location, files_under
from orderwire.trace.events import EventKind
from orderwire.trace.reader import read_trace

Names = Mapping[int, Sequence[str]]
"""For each process id of a run, the name of each of its incarnations, oldest first."""
Topics = Mapping[tuple[int, int], str]
"""The topics of messages, by their sender and number."""
FILE_BYTES_MAX = 64 << 20
"""Finding a name reads its whole file in this process. With a larger one, ids are shown."""

_DELIVERED = "{member} delivered {message}"
_OVERTAKEN = _DELIVERED + " after {witness}, which was sent later"
_SENTENCES = {
    "C1 duplicate": _DELIVERED + " again",
    "C1 non-destination": _DELIVERED + ", but is not a destination",
    "C1 altered": _DELIVERED + " with an altered timestamp",
    "C1 spurious": "{member} got {message}, which was never sent",
    "C1 missing": "{member} neither delivered {message} nor reported it lost",
    "C2 undelivered": "{member} received {message} in time, but never delivered it",
    "C2 before-arrival": _DELIVERED + " before it arrived",
    "C2 late-accepted": _DELIVERED + ", which arrived after its deadline",
    "C2 overdue": _DELIVERED + " after its deadline",
    "C2 rejected": "{member} discarded {message}, which arrived in time",
    "O1 overtaken": _OVERTAKEN,
    "O2 overtaken": _OVERTAKEN,
    "O3 avoidable": "{member} held {message} back for longer than its causes required",
    "O3 premature": _DELIVERED + " before all its causes were delivered or had expired",
    "T1 order": _DELIVERED + " after {witness}, but {other} delivered them in the opposite order",
    "T2 cycle": "the members' delivery orders form a cycle through {message} and {witness}",
    "T3 missing": "{member} never delivered {message}, although another member did",
    "T3 undelivered": "{member} never delivered {message}, although its sender survived",
    "D1 missing": "{member} did not list the live peer {peer}",
}
"""By check and kind. Any other violation is printed as its kind, member and message."""


def member_names(source: Location) -> dict[str, Names]:
    """Return the names by run: `Trace(path=FOLDER)` writes each member to `<name>.arrow`."""
    found = files_under(source) if source.is_dir() else {}
    sizes = {file: info.size for file, info in found.items() if file.suffix == ".arrow"}
    if max(sizes.values(), default=0) > FILE_BYTES_MAX:
        return {}  # for all members: a missing incarnation would shift the names of the others
    starts = set()
    for file in sizes:
        trace = read_trace(file).select(["run_id", "process", "time_ns", "kind"])
        rows = trace.filter(pc.field("kind") == EventKind.START.value).to_pylist()
        members = {(row["run_id"], row["process"]) for row in rows}
        if len(members) == len({run for run, _ in members}):
            name = file.name.removesuffix(".arrow")
            starts |= {(row["time_ns"], row["run_id"], row["process"], name) for row in rows}
    names: dict[str, dict[int, list[str]]] = {}
    for _, run, process, name in sorted(starts):
        names.setdefault(run, {}).setdefault(process, []).append(name)
    return dict(names)


def traced_names(trace: TraceSource) -> dict[str, Names]:
    """Return the names by run, as END events state them. Any other member is `process N`."""
    kinds = [EventKind.START.value, EventKind.END.value]
    events = trace.of_kinds(kinds, ["run_id", "process", "time_ns", "position", "kind", "detail"])
    names: dict[str, dict[int, list[str]]] = {}
    for row in events.sort_by([("time_ns", "ascending"), ("position", "ascending")]).to_pylist():
        lives = names.setdefault(row["run_id"], {}).setdefault(row["process"], [])
        if row["kind"] == EventKind.START.value:
            lives.append(f"process {row['process']}")
        elif lives and row["detail"]:
            lives[-1] = row["detail"]
    return dict(names)


def traced_topics(trace: TraceSource, run: str, examples: Sequence[Mapping[str, Any]]) -> Topics:
    """Return the topics of the messages in some of `example_rows`, as SEND events state them."""
    numbers = {row.get(field, -1) for row in examples for field in ("number", "witness_number")}
    sends = trace.of_kinds([EventKind.SEND.value], (*NEEDED, "detail"), run)
    sends = lined_up(sends, lives_of(trace.starts(), run))
    rows = sends.filter(pc.field("number").isin([-1, *numbers])).to_pylist()
    return {(row["process"], row["number"]): row["detail"] for row in rows}


def describe(example: Mapping[str, Any], names: Names, topics: Topics | None = None) -> str:
    """Return one of `example_rows` as a sentence, followed by its position and other evidence."""
    row = {**example, **example.get("detail", {})}

    def name(field: str, counter: str = "") -> str:
        known = names.get(row.get(field, -1), ())
        if counter in row and (life := row[counter] >> LIFE_BITS) < len(known):
            return str(known[life])
        return " or ".join(dict.fromkeys(known)) or f"process {row.get(field, -1)}"

    def message(prefix: str) -> str:
        number = row.get(f"{prefix}number", 0)
        text = (
            f"message {number % (1 << LIFE_BITS)} of {name(f'{prefix}source', f'{prefix}number')}"
        )
        topic = topics and topics.get((row.get(f"{prefix}source", -1), number))
        return f"{text} on {topic}" if topic else text

    place = [field for field in ("process", "position") if field in row]
    sentence = _SENTENCES.get(f"{row['check']} {row['kind']}")
    if sentence is None:
        sentence = "{kind}" + " at {member}" * ("process" in row)
        if row["check"][0] == "D" or not {"source", "number"} <= row.keys():
            sentence += ", concerning {peer}" * ("source" in row)
            place += ["number"] * ("number" in row)
        else:
            sentence += ", concerning {message}" + " and {witness}" * ("witness_source" in row)
    text = sentence.format(
        kind=row["kind"],
        member=name("process", "position"),
        message=message(""),
        witness=message("witness_"),
        peer=name("source"),
        other=name("other", "position_there"),
    )
    evidence = [*((field, example[field]) for field in place), *example.get("detail", {}).items()]
    listed = ", ".join(f"{field.replace('_', ' ')} {value}" for field, value in evidence)
    return f"{text} ({listed})" if listed else text
