"""The demo as a stranger runs it: its JSON, its report, its end, also when it is interrupted."""

import contextlib
import json
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import psutil
import pytest
from polling import DEADLINE_S
from release_harness.distributions import GIT, Environment, built_wheel, user_variables
from web_harness.report_tables import assert_replicas_match_json, tables_of

from orderwire.demo.script import default_text

pytestmark = [
    pytest.mark.spark,
    pytest.mark.network,
    pytest.mark.serial,
    pytest.mark.needs("packages"),
]

MARK = "ORDERWIRE_TEST_RUN"
FROM_CHECKOUT = [sys.executable, "-m", "orderwire"]
TEXT = "".join(
    f"CHAPTER {chapter}\r\n" + "".join(f"Line {k} of Zoë’s tale.\r\n" for k in range(40))
    for chapter in ("I", "II", "III")
)


@cache
def installed(scratch, source):
    folder = scratch / f"installed-{source}"
    folder.mkdir(exist_ok=True)
    if source == "git":
        return Environment(folder, f"orderwire @ {GIT}", compiler=False)
    return Environment(folder, built_wheel(scratch, "orderwire", "manylinux"))


@pytest.fixture
def program(request, tmp_path_factory):
    """The command `orderwire`, from the checkout or installed from a wheel or a git URL."""
    if request.param == "checkout":
        return FROM_CHECKOUT
    return [installed(tmp_path_factory.getbasetemp(), request.param).bin / "orderwire"]


@contextlib.contextmanager
def demo(program, folder: Path, *options: str) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Start a demo whose processes, and theirs, carry a mark in their environment; end it."""
    mark = uuid.uuid4().hex
    with subprocess.Popen(
        [*program, "demo", "--folder", "my run", "--json", *options],
        cwd=folder,
        env=user_variables() | {MARK: mark},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        try:
            yield process, mark
        finally:
            process.terminate()


def left_running(mark: str) -> list[str]:
    """Return the command lines of living processes that carry the mark."""
    return [
        " ".join(process.info["cmdline"])[:120]
        for process in psutil.process_iter(["environ", "cmdline"])
        if (process.info["environ"] or {}).get(MARK) == mark and process.info["cmdline"]
    ]


def assert_nothing_left(mark: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while (left := left_running(mark)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert left == []


def assert_the_incident_opens_the_report(cell, page):
    assert (cell["written"], cell["rows"], cell["destroyed"], cell["lost"]) == (133, 121, 12, 12)
    assert cell["spooled"] == 60
    gaps = [(gap["source"], gap["topic"], gap["state"], gap["count"]) for gap in cell["gaps"]]
    assert gaps == [("camera", "cell/inspections", "lost", 12)]
    chain = [message["text"] for message in cell["chain"]]
    assert (chain[0], chain[-1]) == ("command: speed 100 %", "alarm: motor above 90 °C")
    assert [text.partition(",")[0] for text in chain[1:-1]] == ["reading: 9.0 A"] * 5
    assert cell["causes"] == 2 + 42 + 5
    tables = tables_of(page)
    assert list(tables)[:2] == ["What led to the alarm?", "Is anything missing?"]
    assert [row["message"] for row in tables["What led to the alarm?"]] == chain
    assert re.search('<iframe [^>]*srcdoc="[^"]*lost samples: 12', page)


@pytest.mark.parametrize(
    ("program", "content", "members"),
    [("checkout", "plant", 4), ("wheel", "plant", 4), ("git", "plant", 3), ("checkout", "text", 4)],
    indirect=["program"],
)
def test_demo_keeps_every_guarantee_and_leaves_nothing_running(tmp_path, program, content, members):
    options, source = ["--members", str(members)], default_text().decode()
    if content == "text":
        source = TEXT
        (tmp_path / "tale.txt").write_bytes(TEXT.encode())
        options += ["--text", str(tmp_path / "tale.txt")]
    with demo(program, tmp_path, *options) as (process, mark):
        out, err = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0, (err + out).decode()[-6_000:]
    assert_nothing_left(mark)
    found = json.loads(out)
    assert out.count(b"\n") == 1
    for group in ("ordered", "control"):
        books = found[group]
        assert books["written"] > 400
        assert books["delivered"] + books["late"] + books["lost"] == books["written"]
        assert books["violations_seen_live"] == books["violations"]
        assert 0 < books["in_time"] == books["delivered"] - books["overdue"]
    assert found["ordered"]["violations"] == found["ordered"]["early_replies"] == 0
    assert 0 < found["control"]["early_replies"] <= found["control"]["violations"]
    assert err.index(b"first result") < err.index(b"starting Spark")
    assert found["control"]["violations"] > 0
    assert found["text"] == {
        "bytes": len(source.encode()),
        "characters": len(source),
        "words": len(source.split()),
        "matches_file": True,
    }
    log, lines = found["log"], source.count("\n")
    client = "kcat" if shutil.which("kcat") else "confluent-kafka"
    assert log["readers"] == [
        {"name": name, "messages": lines, "matches": True}
        for name in ("late joiner", client, "Spark")
    ]
    assert 0 < log["read_live"] <= log["written"] == log["audit"]["records"] == lines
    assert (log["audit"]["verdict"], log["early_replies"]) == ("VALID", 0)
    seen = found["discovery"]
    assert seen["participants"] == members + 1
    assert 0 < seen["known_s"] < 30
    assert 0 < seen["restart_known_s"] < 30
    assert set(seen["checks"].values()) == {"VALID"}
    assert set(seen["checks"]) == {"W1", "D1", "D3", "D4"}
    assert seen["lives"] == members + 2, "the guest had two"
    assert (
        seen["violations"] == seen["violations_seen_live"] == seen["pairs_missing_at_the_end"] == 0
    )
    assert seen["messages"] > 0
    kept = found["replicas"]
    assert (kept["mode"], kept["replicas"], kept["equal"]) == ("active-active", 3, True)
    assert kept["killed"] in range(3)
    assert 0 < kept["in_sync_s"] < 30
    assert kept["audit"]["verdict"] == "VALID", kept["audit"]
    checks = {check["id"]: check for check in kept["audit"]["checks"]}
    assert list(checks) == [f"I{number}" for number in range(1, 11)]
    messages = -(-len(source.encode()) // 100)
    for invariant in ("I1", "I3", "I9"):
        assert checks[invariant]["examined"] == messages
    assert {name for name, check in checks.items() if not check["promised"]} == {"I4"}
    text = next(one for one in kept["places"] if one["topic"] == "conference.text")
    assert 0 < text["took_over_s"] <= kept["took_over_s"] < 30
    assert text["isr"] == [0, 1, 2]
    assert text["epoch"] > 0
    assert sum(text["taken_bytes"]) > len(source.encode())
    assert sum(text["sent_bytes"]) > 2 * len(source.encode()), "Spark and a reader have read it"
    book = found["book"]
    assert (book["equal"], book["complete"], book["audit"]["verdict"]) == (True, True, "VALID")
    total = {check["id"]: check for check in book["audit"]["checks"]}
    assert {"T1", "T2", "T3", "T4", "T5"} <= {i for i, check in total.items() if check["promised"]}
    assert len(book["traders"]) == 4
    assert all(each["written"] == 600 for each in book["traders"])
    assert [each["updates"] for each in book["traders"]] == [2_400, 2_400, 1_200, 1_200]
    assert all(each["longest_pause_ms"] > 0 for each in book["traders"])
    assert 0 < found["control_bytes"]["ours"] < found["control_bytes"]["rst_matrix"]
    page = (tmp_path / found["report"]).read_text()
    assert_replicas_match_json(page, kept)
    assert page.count("<svg") == (10 if content == "plant" else 9)
    violation = re.search(r"(\w+) read (\w+)'s answer \S+ before (\w+)'s question", page)
    assert violation is not None
    assert len(set(violation.groups())) == 3
    tables = tables_of(page)
    assert [(row["in time"], row["overdue"]) for row in tables["Delivery outcomes"]] == [
        (f"{found[group]['in_time']:,}", f"{found[group]['overdue']:,}")
        for group in ("ordered", "control")
    ]
    assert {"Discovery traffic", "Order book in total order"} <= tables.keys()
    if content == "plant":
        assert_the_incident_opens_the_report(found["cell"], page)
        log_checks = tables["Handover log checks"]
    else:
        assert tables["What led to this message?"][-1]["position"] == f"{lines // 2:,}"
        log_checks = tables["Chat log checks"]
    assert [row["verdict"] for row in log_checks] == ["VALID"] * 6
    passed = {row["check"] for row in tables["Order book checks"] if row["verdict"] == "VALID"}
    assert {"T1", "T2", "T3", "T4", "T5"} <= passed
    for figure in (
        *("first-violation", "delays", "control-bytes", "members-ordered"),
        *("discovery", "discovery-pairs", "discovery-traffic", "book"),
    ):
        assert (tmp_path / "my run" / "figures" / f"{figure}.png").read_bytes()[:4] == b"\x89PNG"


@pytest.mark.parametrize("moment", [b"starting ZooKeeper", b"... starting Spark"])
def test_interrupted_demo_ends_at_once_and_leaves_nothing(tmp_path: Path, moment: bytes) -> None:
    """At the second moment brokers, members, relays and the Spark process are all running."""
    with demo(FROM_CHECKOUT, tmp_path, "--members", "3") as (process, mark):
        assert process.stderr is not None
        for line in process.stderr:
            if moment in line:
                break
        else:
            pytest.fail(f"the demo never told {moment!r}")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 130, err.decode()[-2_000:]
    assert out == b""
    assert b"Traceback" not in err
    assert_nothing_left(mark)
