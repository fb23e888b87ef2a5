"""The split audit of another system's log equals the audit of the whole log."""

import gzip
import json
from datetime import datetime, timedelta
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from order_harness.local_tasks import LocalSpread

from orderwire.audit.external import audit
from orderwire.audit.external.audit import audit_events, named_violations
from orderwire.audit.external.log import EventLog, LogFormat
from orderwire.audit.external.reader import EventFile, pieces_of
from orderwire.audit.split.log import audit_split_log, sorted_violations
from orderwire.audit.split.log_rows import FilePiece, position_rows
from orderwire.audit.split.tasks import VIOLATIONS_TABLE, UnsplittableError

SEEDS = range(100)
LAYOUT = LogFormat(events={"ack": "ignore"})
START = datetime(2024, 3, 20)
SPELLINGS = (
    lambda time: str(time - 500),
    lambda time: f"{time / 8:g}" if time < 1_000 else str(time / 8),
    lambda time: (START + timedelta(seconds=time)).isoformat(),
    lambda time: f"{START + timedelta(seconds=time)},250",
)


def traffic(rng, steps, *, skew=0, disorder=0.3, faults=0.02):
    names = [f"p {at}" for at in range(rng.choice([3, 6, 12]))]
    offsets = {name: rng.randint(0, skew) for name in names}
    flying, rows = [], []

    def add(process, event, message, sender="", destinations=""):
        row = {"time": len(rows) + offsets[process], "process": process, "event": event}
        rows.append(row | {"message": message, "sender": sender, "destinations": destinations})

    for step in range(steps):
        if len(flying) > rng.randrange(12):
            process, message, sender = flying.pop(
                rng.randrange(len(flying)) * (rng.random() < disorder)
            )
            fault = rng.randrange(5) if rng.random() < faults else None
            for _ in range({0: 0, 1: 2}.get(fault, 1)):
                at = rng.choice(names) if fault == 2 else process
                add(
                    at,
                    "ack" if fault == 3 else "deliver",
                    message.upper() if fault == 4 else message,
                    sender,
                )
        else:
            sender, to = rng.choice(names), rng.sample(names, 2)
            flying += [(process, f"m{step}", sender) for process in to]
            add(sender, "send", f"m{step}", destinations=";".join(to))
            if rng.random() < faults:
                add(sender, "send", f"m{step}", destinations=f"gone{rng.randrange(9)} P0")
    return rows


def write(path, rows, kind):
    if kind in ("parquet", "ingested"):
        pq.write_table(pa.Table.from_pylist(rows), path := path.with_suffix(".parquet"), 70)
    elif kind == "jsonl":
        (path := path.with_suffix(".jsonl")).write_text("\n".join(map(json.dumps, rows)))
    else:
        lines = [
            "a title",
            ",".join(rows[0]),
            *(
                ",".join(f'"{it}"' if kind == "quoted" else str(it) for it in row.values())
                for row in rows
            ),
        ]
        data = ("\r\n" if kind == "quoted" else "\n").join([*lines, ""]).encode()
        (path := path.with_suffix(".csv")).write_bytes(
            gzip.compress(data) if kind == "gz" else data
        )
    return EventFile(path, path.name)


def compare(files, target, orders=("causal", "total"), *, allow_duplicates=False):
    """Assert equal findings; return the report, and the rows of the largest task."""
    pieces = [
        FilePiece(number, file, span)
        for number, file in enumerate(files)
        for span in pieces_of(file, target, 40 * target)
    ]
    numbered = LocalSpread([{}] * len(pieces))
    rows = position_rows(numbered, pieces, LAYOUT, 1, lambda _: target)
    found = audit_split_log(rows, orders, allow_duplicates=allow_duplicates, target=target)
    largest = max(numbered.reads)
    report, violations = audit_events(
        log := EventLog(files, LAYOUT), orders, allow_duplicates=allow_duplicates
    )
    assert found.report == report
    named = pa.concat_tables(sorted_violations(found, 20).tables(VIOLATIONS_TABLE))
    assert named.to_pylist() == named_violations(log, violations).to_pylist()
    return report, largest


@pytest.mark.parametrize("seed", SEEDS)
def test_faulty_logs_in_every_layout(seed, tmp_path, monkeypatch):
    rng = Random(seed)
    rows = traffic(rng, 600, skew=rng.choice([0, 20, 10**5]), disorder=rng.choice([0.05, 1]))
    kind = ("csv", "parquet", "jsonl", "ingested", "quoted", "gz")[seed % 6]
    spelling, coarse = rng.choice(SPELLINGS), rng.choice([1, 1, 1, 4])
    dropped = [name for name in ("time", "sender", "destinations") if rng.random() < 0.25]
    for at, row in enumerate(rows):
        row["time"] = spelling(row["time"] // coarse)
        if "," in row["time"] and kind in ("csv", "gz"):
            row["time"] = f'"{row["time"]}"'
        if kind == "ingested":
            row |= {"_topic": "t", "_partition": len(row["process"]) % 2, "_offset": at}
        for name in dropped:
            del row[name]
    if seed % 10 == 7:
        rows = [row for row in rows if row["event"] != "send"]
    if seed % 5 == 3:
        monkeypatch.setattr(audit, "PAIRS_MAX", 4)
    layout = rng.choice(["one", "by process", "rotated", "shuffled"])
    if layout == "shuffled" and ("time" not in dropped or kind == "ingested"):
        rng.shuffle(rows)
    parts = {}
    for at, row in enumerate(rows):
        key = {"one": 0, "by process": row["process"][2:]}.get(layout, 9 - at // 200)
        parts.setdefault(key, []).append(row)
    files = [write(tmp_path / str(key), parts[key], kind) for key in sorted(parts)]
    orders = rng.choice([("causal", "total"), ("causal", "total"), ("fifo",), ("total",)])
    compare(files, rng.choice([90, 200]), orders, allow_duplicates=seed % 2 == 0)


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_one_file_with_skewed_clocks_is_split(kind, tmp_path):
    rows = traffic(Random(5), 8_000, skew=10**6)
    report, largest = compare([write(tmp_path / "log", rows, kind)], 600)
    assert all(check.violations for check in report.checks)
    assert largest <= len(rows) / 8


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("1,p 0,flush,m1,,", "unknown event"),
        ("1,,send,x,,", "lack a process"),
        ("soon,p 0,send,x,,", "no reading"),
        ("1,p 0,deliver,m1,,", "lack a sender"),
        ('1,p 0,send,"' + "x\n" * 5_000 + '",,', "cannot be read"),
        ("9000,p 0,deliver,x,p 0,\n9001,p 0,send,x,,", "before its own send"),
    ],
    ids=range(6),
)
def test_logs_that_need_one_task_are_refused(line, reason, tmp_path):
    file = write(tmp_path / "log", traffic(Random(1), 200), "csv")
    file.location.write_text(file.location.read_text() + line)
    with pytest.raises(UnsplittableError, match=reason):
        compare([file], 100)
