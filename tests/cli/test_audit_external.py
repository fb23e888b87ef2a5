"""`orderwire audit` on other systems' logs, and its HTML report."""

import bz2
import gzip
import io
import json
from itertools import combinations
from pathlib import Path
from random import Random

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from deltalake import DeltaTable, write_deltalake
from snippets import ROOT, Snippet, run_in_shell, section, snippets

from orderwire.audit.external.reader import EventFile, pieces_of
from orderwire.cli.main import main
from orderwire_lab.generators.group_synthetic import GroupTraceSettings, synthetic_group
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

HEADER = "process,event,message\n"
LOG = HEADER + "a,send,007\nb,deliver,007\nb,send,7\nNA,deliver,7\nNA,deliver,007\n"


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(content, *options):
    Path("log").write_bytes(content.encode() if isinstance(content, str) else content)
    return CliRunner().invoke(main, ["audit", "log", *options], catch_exceptions=False)


def audited(content, *options):
    result = run(content, "--json", *options)
    assert result.stdout, result.stderr
    report = json.loads(result.stdout)
    assert result.exit_code == (report["verdict"] != "VALID")
    return report | {check["id"]: check for check in report["checks"]}


def frame():
    return pd.read_csv(io.StringIO(LOG), dtype=str, keep_default_na=False)


JSONL = frame().to_json(orient="records", lines=True)


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (LOG, 6),
        (LOG.encode("utf-8-sig"), 6),
        (LOG.replace(",", "\t").replace("\n", "\r\n").encode("utf-16"), 6),
        ("Export, week 3\n\n" + LOG.replace(",", ";"), 8),
        (LOG.replace("\n", "\n,,\n"), 11),
        (LOG.replace(HEADER, "PROCESS, Event ,Message ID\n").replace("send", " Publish"), 6),
        (LOG.replace("message", "message,note").replace("d,7", 'd,7,"two\nlines"'), 7),
        (frame().to_json(orient="records", lines=True), 5),
        ("# export\n\n" + JSONL.replace("\n", "\r\n  // a comment\r\n"), 11),
        (frame().to_json(orient="records"), 5),
        (("// export\n" + frame().to_json(orient="records", indent=1)).encode("utf-16"), 23),
        ("[\r# first\r" + ",\r".join(JSONL.split()) + "]", 7),
        (frame().to_parquet(), 5),
        (gzip.compress(LOG[:30].encode()) + gzip.compress(LOG[30:].encode()), 6),
        (bz2.compress(LOG.encode()), 6),
    ],
    ids=[
        "clean",
        "bom",
        "utf-16",
        "title",
        "blank",
        "case",
        "quoted",
        "jsonl",
        "comments",
        "array",
        "indented array",
        "array with comment",
        "parquet",
        "gz",
        "bz2",
    ],
)
def test_violation_has_the_logs_own_names_and_lines(content, line):
    report = audited(content, "--violations=v.parquet")
    [row] = pq.read_table("v.parquet").to_pylist()
    assert report["O1"]["examples"] == [row]
    assert (row["process"], row["message"], row["witness_message"]) == ("NA", "007", "7")
    assert (row["line"], report["counts"]["rows"], report["O2"]["verdict"]) == (line, 5, "VALID")


def timed(early, late):
    rows = (f"a;send;1;{early}", f"a;send;2;{late}", f"b;recv;2;{late}", f"b;recv;1;{early}")
    return "\n".join(["process;event;message;time", *rows])


@pytest.mark.parametrize(
    "times",
    [
        ("9", "10"),
        ("1700000000.000000001", "1700000000.000000002"),
        ("9,5", "10,25"),
        ("2024-01-01T12:00:00+02:00", "2024-01-01T11:00:00Z"),
        ("2024-01-01 12:00:00,9", "2024-01-01 12:00:01,1"),
        ("31.01.2024 23:59", "01.02.2024 00:01"),
        ("1/2/2024 11:00 AM", "1/2/2024 1:00 PM"),
        ("Jan 31, 2024", "Feb 1, 2024"),
        ("9:59:59.5", "10:00:00"),
        ("2024-01-01 12:00:00 CEST", "2024-01-01 12:00:01 UTC"),
        ("31/01/24 8:00:00.000000001", "31/01/24 8:00:00.000000002"),
    ],
)
def test_events_are_sorted_by_time(times):
    assert audited(timed(*times))["verdict"] == "VALID"
    assert audited(timed(*times), "--column=time=")["verdict"] == "INVALID"


def test_ambiguous_dates_need_a_format():
    log = timed("02/01/2024", "01/02/2024")
    assert "line 2: time '02/01/2024' is ambiguous" in run(log).stderr
    assert audited(log, "--time-format=%d/%m/%Y")["verdict"] == "VALID"


def test_a_format_may_have_nanoseconds_and_no_year():
    log = timed("Feb 29 08:00:00.000000001", "Feb 29 08:00:00.000000002")
    assert audited(log, "--time-format=%b %d %H:%M:%S.%f")["verdict"] == "VALID"
    assert "cannot read times as '%Q'" in run(log, "--time-format=%Q").stderr


@pytest.mark.parametrize(
    ("content", "error"),
    [
        ("", "no sends or deliveries"),
        (LOG.replace("process", "who"), "--column process=NAME"),
        (LOG + "a,ack,1", "line 7: event 'ack'"),
        (LOG + "a,receive,7", "line 7: event 'receive'"),
        (LOG + "a,send", "line 7: no message"),
        (LOG + "a,send,1,2", "line 7: 4 values"),
        (LOG + 'a,send,"1\na,send,2', "line 7: unexpected end"),
        (LOG + "a,send,7", "--column sender=NAME"),
        ((LOG + "é,send,1").encode("cp1252"), "line 7: byte 0xe9"),
        ('{"process": 1}\n{"pro', "line 2: expected one JSON"),
        (gzip.compress(LOG.encode(), mtime=0)[:-12], "cannot read log"),
        (timed("1", "soon"), "line 3: time 'soon'"),
    ],
)
def test_bad_input_names_the_cause(content, error):
    result = run(content)
    assert (result.exit_code, error in result.stderr) == (2, True), result.output


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (LOG.replace("a,send,007\n", ""), "beginning of the log"),
        (HEADER + "a,send,1", "no deliveries"),
        (HEADER + "a,deliver,2\na,send,1\nb,deliver,1\nb,send,2", "before its own send"),
        (timed(1, 2) + "\nb;send;3;2", "same time"),
        ("process,event,message,destinations\na,send,1,b c\nb,deliver,1", "at 'c'"),
    ],
)
def test_unknown_has_a_reason(content, reason):
    output = run(content, "--order=causal", "--order=total").stdout
    assert output.endswith("\nUNKNOWN\n")
    assert reason in output


def test_several_files_with_mapped_columns_and_ids_per_sender():
    Path("c.csv").write_text("who,event,seq,src\nc,in,1,a\nc,ping\nc,in,1,b\nc,in,1,b")
    log = "who,event,seq,src\na,send,1\nb,send,1"
    options = ["c.csv", "--event=in=deliver", "--event=ping=ignore"]
    options += ["--column=process=who", "--column=message=seq", "--column=sender=src"]
    [row] = audited(log, *options)["C1"]["examples"]
    assert (row["kind"], row["file"], row["line"], row["sender"]) == ("duplicate", "c.csv", 5, "b")
    report = audited(log, *options, "--allow-duplicates")
    assert (report["verdict"], report["counts"]["ignored"]) == ("VALID", 1)


def test_report_names_the_columns_and_similar_names():
    log = "logged_at,node,event,message\n1,sensor,send,m1\n2,SENSOR,send,m2\n4,é,deliver,m2"
    Path("log").write_text(log + "\n3,é,deliver,M1", encoding="utf-8")
    lines = CliRunner().invoke(main, ["audit", "log"]).stdout.splitlines()
    assert lines[1] == "columns used: node (process), event, message; ignored: logged_at"
    assert lines[2].startswith("no time column was used")
    assert [line.rpartition(": ")[2] for line in lines[3:5]] == [
        "'SENSOR' and 'sensor'",
        "'M1' and 'm1'",
    ]
    result = CliRunner("ascii").invoke(main, ["audit", "log", "--json", "--column=time=logged_at"])
    report = json.loads(result.stdout)
    assert (report["columns"]["time"], report["ignored_columns"]) == (["logged_at"], [])
    assert "é" in report["processes"]
    assert "no column 'at'" in run(log, "--column=time=at").stderr


def as_parts(suffix, encode):
    def write(rows, folder):
        for name, part in rows.groupby("process"):
            (inner := folder / f"process={name.replace('N', '%4E')}").mkdir(parents=True)
            (inner / f"part-0{suffix}").write_bytes(encode(part.drop(columns="process")))
            (inner / f".part-0{suffix}.crc").write_bytes(b"crc")
        (folder / "_SUCCESS").touch()
        (folder / "_temporary").mkdir()
        (folder / "_temporary/part-1.csv").write_text(HEADER + "x,deliver,uncommitted")

    return write


def as_delta(rows, folder):
    stale = pd.DataFrame([["x", "deliver", "deleted"]], columns=rows.columns)
    write_deltalake(folder, pd.concat([rows, stale], ignore_index=True), partition_by=["process"])
    DeltaTable(folder).delete("message = 'deleted'")


def as_ingested(rows, folder):
    rows = rows.assign(_topic="t", _partition=0, _offset=rows.index, _tombstone=False)
    tombstone = {"_topic": "t", "_partition": 0, "_offset": 9, "_tombstone": True}
    table = pa.Table.from_pylist([*rows.to_dict("records"), tombstone])
    for some in ([5, 4, 1], [3, 2, 0]):
        write_deltalake(folder, table.take(some), mode="append")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("out", as_parts(".snappy.parquet", lambda rows: rows.to_parquet(index=False))),
        (
            "out",
            as_parts(".json", lambda rows: rows.to_json(orient="records", lines=True).encode()),
        ),
        ("out", as_parts(".csv.gz", lambda rows: gzip.compress(rows.to_csv(index=False).encode()))),
        ("events", as_delta),
        ("my table", as_delta),
        ("out/nested", as_ingested),
    ],
    ids=["parquet", "json", "gzip", "delta", "space", "ingested"],
)
def test_folders_and_tables(name, write):
    write(frame(), Path(name))
    result = CliRunner().invoke(main, ["audit", top := name.partition("/")[0], "--json"])
    report = json.loads(result.stdout or pytest.fail(result.output))
    [row] = report["checks"][1]["examples"]
    assert (report["counts"]["rows"], row["process"], row["message"]) == (5, "NA", "007")
    assert row["file"].startswith(f"{top}/")
    assert not any("skipped" in note for note in report["notes"])


def test_other_files_of_a_folder_are_named():
    for name in ("a.csv", "report.json", "b.txt"):
        Path(name).write_text(LOG)
    assert "skipped b.txt, report.json;" in CliRunner().invoke(main, ["audit", "."]).stdout


def test_total_order_needs_only_consumers():
    log = HEADER + "a,read,x\na,read,y\nb,read,y\nb,read,z\n"
    assert audited(log, "--order=total")["verdict"] == "VALID"
    output = run(log + "c,read,z\nc,read,x", "--order=total").stdout
    assert "a delivered x before y, b delivered y before z, c delivered z before x" in output


@pytest.mark.parametrize("seed", range(8))
def test_counts_equal_a_search_of_all_pairs(seed):
    rng, log, flying, past = Random(seed), HEADER, [], {}
    known, got = {p: set() for p in "abc"}, {p: [] for p in "abc"}
    for number in range(120):
        if flying and rng.random() < 0.7:
            process, message = flying.pop(rng.randrange(len(flying)))
            got[process].append(message)
            log += f"{process},deliver,{message}\n"
        else:
            process = rng.choice("abc")
            past[message := f"{process}{number}"] = set(known[process])
            flying += [(to, message) for to in "abc"]
            log += f"{process},send,{message}\n"
        known[process] |= {message, *past[message]}
    wrong = [(p, x, y) for p in got for x, y in combinations(got[p], 2) if y in past[x]]
    report = audited(log)
    assert report["O1"]["violations"] == len({(p, y) for p, _, y in wrong}) > 0
    assert report["O2"]["violations"] == len({(p, y) for p, x, y in wrong if x[0] == y[0]})
    assert report["counts"]["premature"] == len({(p, x) for p, x, y in wrong if x[0] != p != y[0]})


def test_names_stay_text_in_the_terminal_and_the_report():
    log = (LOG + "b,deliver,7").replace("NA", "<i>[/x]$\\oops$漢").replace("007", "\x1b]0:x\x07")
    result = run(log, "--order=causal", "--order=total", "--report=r.html")
    assert "<i>[/x]$\\oops$漢 delivered \\u001b]0:x\\u0007" in result.stdout
    page = Path("r.html").read_text(encoding="utf-8")
    assert (page.count("<svg"), "<i>" in page) == (2, False)
    assert "&lt;i&gt;[/x]$\\oops$漢</text>" in page
    assert "already exists" in run(log, "--report=r.html").stderr


@pytest.mark.parametrize("total", [False, True])
def test_report_of_a_trace_that_lost_its_metadata(total):
    name = "x\x1b]0;y"
    if total:
        table = synthetic_group(GroupTraceSettings(messages=20, members=4, swapped=1, run_id=name))
    else:
        table = synthetic_table(
            SyntheticSettings(events=300, faults=SyntheticFaults(delayed=0.1), run_id=name)
        )
    pq.write_table(table.replace_schema_metadata(), "t.parquet")
    result = run(Path("t.parquet").read_bytes(), "--report=r.html")
    assert (result.exit_code, "x\\u001b]0;y" in result.stdout) == (1, True), result.output
    assert "<svg" in Path("r.html").read_text(encoding="utf-8")


def test_guide_works_as_written(tmp_path):
    blocks = snippets(section("docs/guides/audit.md", "Audit another system"))
    run_in_shell([Snippet("sh", "", ". .venv/bin/activate\n", ""), *blocks], tmp_path)
    assert "order-007</text>" in Path("shop.html").read_text(encoding="utf-8")


def test_order_benchmark_fails_if_the_audit_disagrees(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    from peers.order_analysis import analyse
    from peers.order_audit import cross_check

    logs = [[("s", 0, 1), ("s", 1, 2)], [("d", 0, 1, -1, -1, 3), ("d", 0, 0, -1, -1, 4)]]
    own = analyse(logs)
    assert cross_check(logs, own, Path("log.csv"))["causal"] == 1
    with pytest.raises(SystemExit, match="but the benchmark counted"):
        cross_check(logs, own | {"causal": 2}, Path("log.csv"))


@pytest.mark.parametrize(
    ("content", "error"),
    [
        ('[{"process": "a"},\n 7]', "log, line 2: expected a JSON object"),
        ('[{"process": "a"},\n', "log is not one complete JSON array"),
        ('[{"process": "a"}]\n[{"process": "b"}]', "log is not one complete JSON array"),
        ('[{"process": "a"},\n {"time": NaN}]', "invalid character at 'NaN}]'"),
        (JSONL + '{"time": NaN}', "invalid character at 'NaN}'"),
        (JSONL + '{"process": "a"} # comment', "log, line 6: expected one JSON object per line"),
    ],
)
def test_malformed_json_is_never_audited_in_part(content, error):
    result = run(content)
    assert (result.exit_code, error in " ".join(result.stderr.split())) == (2, True), result.stderr


def test_comment_marks_in_values_and_in_csv_are_data():
    marked = frame().assign(process=lambda rows: "#" + rows.process, message="//" + frame().message)
    for content in marked.to_csv(index=False), marked.to_json(orient="records", indent=1):
        assert "#NA delivered //007 after //7" in run(content).stdout


def test_spark_does_not_divide_a_json_array():
    Path("log").write_text(frame().to_json(orient="records", indent=1) * 2, "utf-8-sig")
    assert pieces_of(EventFile(Path("log"), "log"), 1, 10) == [None]
