"""The disk faults do what they claim, and their checker rejects brokers that break one rule."""

import ast
import errno
import select
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from crc32c import crc32c

from orderwire.trace.kafka_batches import HEADER
from orderwire_lab.chaos.disks import checker, files, syscalls
from orderwire_lab.chaos.disks.checker import NO_OFFSET, Observed, ObservedGroup, check, check_group
from orderwire_lab.chaos.disks.clients import Clients
from orderwire_lab.chaos.evidence import lost_offsets
from orderwire_lab.chaos.status import ClusterStatus

RECORDS = [(offset, b"v%d" % offset) for offset in range(10)]
SERVED = RECORDS[:3] + RECORDS[5:]
CORRECT = Observed(
    sent={value for _, value in RECORDS},
    before=RECORDS[:8],
    after=RECORDS[8:],
    destroyed={3, 4},
    read=SERVED,
    reported=[range(3, 5)],
)
REUSED = [(0, b"v8"), (1, b"v9")]
OUTCOMES = {b"v1": False, b"v2": True, b"v5": True, b"v6": None}
COMMITTED = [SERVED[0], *SERVED[2:]]
KEYS = {b"v0": b"a", b"v1": b"a", b"v2": b"b", b"v6": b"b"}
IN_DOUBT = {"outcomes": OUTCOMES, "read": RECORDS[:1], "refused_at": 2, "ends": [10]}
MUTANTS = {
    "serves an aborted record": ({"outcomes": OUTCOMES}, {"aborted-read": "1"}),
    "hides the commits after a lost abort marker": (
        {"outcomes": OUTCOMES, "read": [RECORDS[0], *RECORDS[7:]]},
        {"needless-loss": "2, 5", "silent-loss": "2, 5"},
    ),
    "splits a transaction whose commit failed": (
        {
            "outcomes": {b"v5": None, b"v6": None},
            "transactions": [[b"v5", b"v6"]],
            "read": [each for each in SERVED if each[0] != 6],
        },
        {"needless-loss": "6", "silent-loss": "6"},
    ),
    "claims to be empty": (
        {"read": [], "ends": [0]},
        {"false-end": "0-9", "needless-loss": "0-2, 5-9", "silent-loss": "0-2, 5-9"},
    ),
    "lowers the end to a transaction in doubt": (
        IN_DOUBT | {"ends": [2]},
        {"false-end": "2-5, 7-9"},
    ),
    "refuses after the repair": (IN_DOUBT | {"is_repaired": True}, {"needless-error": "2"}),
    "refuses although all is intact": (IN_DOUBT | {"destroyed": ()}, {"needless-error": "2"}),
    "refuses plain records": ({"read": RECORDS[:2], "refused_at": 2}, {"needless-error": "2"}),
    "loses a record before it refuses": (
        IN_DOUBT | {"read": []},
        {"needless-loss": "0", "silent-loss": "0"},
    ),
    "compacts a key's last value": (
        {"keys": KEYS, "read": SERVED[2:]},
        {"needless-loss": "1", "silent-loss": "1"},
    ),
    "lets uncommitted values replace committed ones": (
        {"keys": KEYS, "outcomes": OUTCOMES, "read": [RECORDS[5], *RECORDS[7:]]},
        {"needless-loss": "0, 2", "silent-loss": "0, 2"},
    ),
    "drops the rest of a segment": (
        {"read": RECORDS[:3] + RECORDS[7:], "reported": [range(3, 7)]},
        {"needless-loss": "5-6"},
    ),
    "skips damage silently": ({"reported": []}, {"silent-loss": "3-4"}),
    "reports too little": ({"reported": [range(3, 4)]}, {"silent-loss": "4"}),
    "reports too much": ({"reported": [range(2, 6)]}, {"false-report": "2, 5"}),
    "loses a write after the fault": (
        {"read": SERVED[:-1]},
        {"needless-loss": "9", "silent-loss": "9"},
    ),
    "serves a damaged value": (
        {"read": [*RECORDS[:3], (3, b"w3"), *RECORDS[4:]], "reported": []},
        {"integrity": "3"},
    ),
    "serves a record at another offset": ({"read": [(0, b"v1"), *SERVED[1:]]}, {"integrity": "0"}),
    "invents a record": ({"read": [*SERVED, (10, b"?")]}, {"integrity": "10"}),
    "repeats a record": ({"read": [SERVED[0], *SERVED]}, {"order": "0"}),
    "continues at a lost tail's offsets": (
        {
            "destroyed": {7},
            "after": [(7, b"v8")],
            "read": [*RECORDS[:7], (7, b"v8")],
            "reported": [],
        },
        {"offset-reuse": "7", "integrity": "7"},
    ),
    "starts an empty log": (
        {"after": REUSED, "read": REUSED, "reported": [range(2, 8)]},
        {"needless-loss": "2, 5-7", "offset-reuse": "0-1", "integrity": "0-1"},
    ),
}


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"read": RECORDS, "reported": []},  # another file still had the records
        {"read": [*SERVED, (10, b"v9")]},  # a retry
        {"outcomes": OUTCOMES, "read": COMMITTED, "ends": [10], "is_repaired": True},
        {"outcomes": OUTCOMES, "read": [*COMMITTED[:3], *RECORDS[7:]]},  # a commit that failed
        {"keys": KEYS, "read": [RECORDS[1], *RECORDS[5:]], "reported": [range(2, 5)]},
        IN_DOUBT,
    ],
)
def test_correct_outcomes_pass(change):
    assert list(check(CORRECT._replace(**change))) == []


@pytest.mark.parametrize("name", MUTANTS)
def test_mutants_are_rejected(name):
    change, expected = MUTANTS[name]
    found = dict(check(CORRECT._replace(**change)))
    assert found.keys() == expected.keys()
    assert all(found[rule].startswith(f"offsets {at} ") for rule, at in expected.items())


@pytest.mark.parametrize(
    ("intact", "fetched", "is_repaired", "rule"),
    [
        ({30}, 30, False, None),
        ({10, 20}, 20, False, None),
        ({10}, 30, True, None),  # from the coordinator's memory
        ({10}, None, False, None),
        ((), None, False, None),
        ((), NO_OFFSET, True, None),
        ((), NO_OFFSET, False, "group-reset"),
        ({10}, NO_OFFSET, True, "group-reset"),
        ({20, 30}, 20, False, "group-offset"),
        ({10, 20}, 10, True, "group-offset"),
        ((), 40, True, "group-offset"),  # of an aborted transaction
        ({30}, None, False, "group-error"),
        ((), None, True, "group-error"),
    ],
)
def test_a_group_gets_its_newest_intact_commit_or_an_error(intact, fetched, is_repaired, rule):
    found = dict(check_group(ObservedGroup([10, 20, 30], intact, fetched, is_repaired)))
    assert list(found) == ([rule] if rule else [])


def test_the_checker_imports_nothing_from_orderwire():
    nodes = ast.walk(ast.parse(Path(checker.__file__).read_text()))
    imports = [ast.unparse(n) for n in nodes if isinstance(n, ast.Import | ast.ImportFrom)]
    assert imports
    assert not [line for line in imports if "orderwire" in line or "from ." in line]


def test_a_range_under_repair_is_not_a_report():
    states = ("missing", "lost", "skipped")
    damaged = [{"from": at, "to": at + 1, "state": state} for at, state in enumerate(states)]
    assert lost_offsets([{}, {"damaged": damaged}]) == [range(1, 2), range(2, 3)]


def test_only_the_broker_with_the_bad_disk_starts_a_new_incarnation(monkeypatch):
    marks = iter([5, 5, 9, 9, 7, 10])

    async def ask_status(_):
        return {"partitions": [{"topic": "t", "partition": 0, "high_watermark": next(marks)}]}

    monkeypatch.setattr("orderwire_lab.chaos.status.ask_status", ask_status)
    cluster = SimpleNamespace(brokers=[SimpleNamespace(internal="", pid=0)] * 2)
    status = ClusterStatus(cluster, None, "t", pytest.fail)
    status.poll()
    with status.reopening(0):
        status.poll()
    status.poll()
    seen = sorted((each.broker, each.life, each.high_watermark) for each in status.samples)
    assert seen == [(0, 0, 5), (0, 1, 7), (1, 0, 5), (1, 0, 9), (1, 0, 10)]


def batch(first, records=b"records"):
    body = HEADER.pack(0, 0, 0, 0, 0, 0, 1, 0, 0, -1, -1, -1, 2)[21:] + records
    return HEADER.pack(first, len(body) + 9, 0, 2, crc32c(body), *[0] * 8)[:21] + body


@pytest.mark.parametrize("kind", ["corrupt", "shorten"])
@pytest.mark.parametrize("victims", [[1], [0, 1, 2]])
@pytest.mark.parametrize("same", [False, True])
def test_destroyed_offsets_are_those_without_an_intact_copy(tmp_path, kind, victims, same):
    folders = {broker: tmp_path / str(broker) for broker in range(3)}
    for seed in range(20):
        for folder in folders.values():
            folder.mkdir(exist_ok=True)
            for base in (0, 6, 12):
                data = b"".join(map(batch, range(base, base + 6, 2)))
                (folder / f"{base:020}.log").write_bytes(data)
        rng = Random(seed)
        options = {"same": same, "crashed": True, "selection": files.BatchSelection()}
        destroyed = files.damage(folders, victims, kind, rng, **options).destroyed
        left = [b"".join(map(Path.read_bytes, each.iterdir())) for each in folders.values()]
        held = [{at for at in range(18) if batch(at - at % 2) in data} for data in left]
        assert [broker for broker in folders if len(held[broker]) < 18] == victims
        assert destroyed == set(range(18)).difference(*held)
        assert 17 not in destroyed
        assert destroyed or not (same and len(victims) == 3)


def test_a_name_before_the_start_of_the_log_is_not_intact(tmp_path):
    data = batch(0, b"<ours.a>") + batch(2, b"<ours.a><ours.b>") + batch(4, b"<other.a>")
    (tmp_path / f"{0:020}.log").write_bytes(data)
    options = {"same": False, "crashed": False, "selection": files.BatchSelection(2, "ours.")}
    done = files.damage({0: tmp_path}, [0], "corrupt", Random(1), **options)
    assert done.destroyed == {2, 3}
    assert (done.intact_names, done.destroyed_names) == (set(), {"ours.a", "ours.b"})


CHILD = """
import os, sys
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(-error.errno, flush=True)
"""


@pytest.mark.needs("strace")
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_process_sees_a_full_and_hung_disk_only_during_the_fault(tmp_path):
    command = [sys.executable, "-c", CHILD, tmp_path / "file"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as child:

        def call(expression):
            print(expression, file=child.stdin, flush=True)
            return int(child.stdout.readline())

        free, write = "os.statvfs(sys.argv[1]).f_bavail", "os.pwrite(file, b'x', 0)"
        assert call(write) == 1
        faults = syscalls.NO_FREE_BLOCKS, syscalls.FAILED_WRITES, syscalls.HUNG_SYNCS
        with syscalls.tampering(child.pid, *faults):
            assert (call(free), call(write)) == (0, -errno.ENOSPC)
            assert call("print(1, flush=True) or os.fsync(file) or 2") == 1
            assert not select.select([child.stdout], [], [], 0.3)[0]
        assert child.stdout.readline() == "2\n"
        assert call(free) > 0
        assert call(write) == 1


def test_records_that_are_acknowledged_without_offsets_precede_the_next_one(monkeypatch):
    callbacks = []
    producer = SimpleNamespace(produce=lambda *arguments: callbacks.append(arguments[-1]))
    monkeypatch.setattr(Clients, "producer", lambda *_: producer)
    clients = Clients("", "topic", 1, keyed=True)
    values = [clients.send(producer, 0) for _ in range(5)]
    message = SimpleNamespace(offset=lambda: offsets[0])
    offsets = [3, None, None, 9, 10]
    for callback in callbacks:
        callback(None, message)
        del offsets[0]
    assert clients.acknowledged == [list(zip([3, 7, 8, 9, 10], values, strict=True))]
