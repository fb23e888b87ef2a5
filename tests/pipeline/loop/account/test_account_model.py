"""Random logs through the collector, the stored segments and the derivation, against plain sets."""

import subprocess
import sys
from collections import Counter
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from lake_harness.recorders import at, listed, totals

from orderwire.pipeline.account.dead_letters import DeadLetters
from orderwire.pipeline.account.derive import derive
from orderwire.pipeline.account.evidence import Evidence, TopicLog
from orderwire.pipeline.account.readings import ReadingFiles, StatusReading
from orderwire.pipeline.account.window import AccountWindow
from orderwire.pipeline.sequences import arrivals, numbering, segments
from orderwire.pipeline.sequences.arrivals import Arrivals, gathered
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.pipeline.sequences.scans import record_columns
from orderwire.pipeline.sequences.segments import Account, Segments
from orderwire.pipeline.sequences.spans import Series, Span
from orderwire.records.records import RecordHeader, SpreadHeader, StreamSpread, encode_header
from orderwire.records.status.fold import TopicStatus
from orderwire.records.status.records import Page, RunHeartbeat, StreamStatus
from orderwire.records.status.runs import Run, StatusSource

NAMES = {1: "a", 2**63 - 1: 'b,7,"c', 33: "ü"}


def collected(records):
    collector = Collector()
    collector.add(pa.RecordBatch.from_pylist(records, record_columns(is_typed=False)))
    return gathered(collector.parcels())


def record(partition, offset, header):
    headers = [{"key": "x", "value": None}, {"key": "orderwire", "value": header}]
    return {"topic": "t", "partition": partition, "offset": offset, "headers": headers}


def source(stream, last, acknowledged):
    status = StreamStatus(stream, "t", "t", last, acknowledged, last, at(1), at(last))
    beat = RunHeartbeat(stream, 1, "stopped", at(0), at(last), 1)
    return StatusSource(NAMES[stream], True, [Run(beat, 0, 0, {0: Page(stream, 1, 0, (status,))})])


def random_log(rng, partitions, fates):
    """Return each partition's records, the sources, and the fate of each sample."""
    logs, sources, truth = [[] for _ in range(partitions)], [], {}
    acknowledged = {stream: rng.randint(0, 30) for stream in NAMES}
    for stream, done in acknowledged.items():
        sources.append(source(stream, last := done + rng.randint(0, 2), done))
        truth |= {(stream, number): "pending" for number in range(done + 1, last + 1)}
    for number in range(1, 31):
        for stream in (each for each in NAMES if number <= acknowledged[each]):
            fate = truth[stream, number] = rng.choice(["row", "row", *fates])
            fields = stream, number, "t", "t", NAMES[stream], at(number)
            header = RecordHeader(1, *fields)
            if partitions > 1:
                header = SpreadHeader(2, *fields, spread=StreamSpread(1, 0, partitions, 0))
            log = logs[partition := rng.randrange(partitions)]
            for _ in range({"lost": 0, "duplicate": 2}.get(fate, 1)):
                stored = record(partition, len(log), encode_header(header))
                log.append(stored | {"fate": fate, "sample": (stream, number)})
    return logs, sources, truth


@pytest.mark.parametrize("seed", range(60))
def test_the_gaps_are_those_of_a_naive_count(seed, tmp_path, monkeypatch):
    rng = Random(seed)
    monkeypatch.setattr(segments, "RECENT_SPANS_MAX", rng.choice([8, 64]))
    for module in (arrivals, numbering):
        monkeypatch.setattr(module, "SPANS_AT_ONCE", rng.choice([2, 1_000]))
    fates = rng.sample(["lost", "duplicate", "dead_letter", "deleted", "compacted"], 3)
    logs, sources, truth = random_log(rng, rng.choice([1, 3]), fates)
    ends = dict(enumerate(map(len, logs)))
    positions, account, read = dict.fromkeys(ends, 0), Account(), []
    while positions != ends:
        batch = []
        for number, start in positions.items():
            positions[number] = rng.randint(start, ends[number])
            batch += [
                r for r in logs[number][start : positions[number]] if r["fate"] != "compacted"
            ]
        account = Segments(tmp_path).added(account, [collected(batch)], 0)
        read += batch
        letters = [each for each in read if each["fate"] == "dead_letter"]
        file = str(tmp_path / "letters.parquet")
        pq.write_table(pa.Table.from_pylist(letters, record_columns(is_typed=False)), file)
        evidence = Evidence(
            logs={"t": TopicLog(positions, ends, "compacted" in fates)},
            arrived=Segments(tmp_path).load(account).numbers(),
            dead_letters=DeadLetters([file], []).runs,
            rows=collected([r for r in read if r["fate"] != "deleted"]).numbers(),
            sources=sources,
        )
        report = derive(evidence)
        for gap in (each for each in report.gaps if each.state == "lost"):
            wanted = gap.reason or "lost"
            assert gap.count <= sum(fate == wanted and covers(gap, *s) for s, fate in truth.items())
    count = Counter(truth.values())
    rows, lost = count["row"] + count["duplicate"], count["lost"] + count["deleted"]
    assert totals(report) == (rows, count["dead_letter"], lost, count["pending"])
    for sample, fate in truth.items():
        if fate in ("lost", "deleted", "dead_letter", "pending"):
            assert any(fate in (g.state, g.reason) and covers(g, *sample) for g in report.gaps)


def covers(gap, stream, number):
    return gap.source in ("", NAMES[stream]) and gap.overlaps(at(number), at(number))


@pytest.mark.parametrize(
    "header",
    [
        b"",
        None,
        b"\xff,\xfe,\xfd",
        b"[1,5,6]",
        b'[9,5,6,"t","t","a",0]',
        b'[1,5,6,"t","u","a",0,[]]',
    ],
)
def test_a_malformed_or_copied_header_makes_a_plain_record(header):
    spaced = b'[1, 7, 2, "t", "t", "a", 3000000]'
    assert collected([record(0, 0, header), record(0, 1, spaced)]).numbers() == {
        Series("offsets", "t"): [Span(0, 0, -1, -1, 0, 0, 1)],
        Series("stream", "t", 0, 7, "t", "a"): [Span(2, 2, 3, 3, 1, 1, 1)],
    }


@pytest.mark.parametrize(("step", "files_max"), [(1, 1), (2, 8)])
def test_the_account_grows_only_with_its_gaps(tmp_path, step, files_max):
    store, account = Segments(tmp_path), Account()
    for number in range(0, 100 * step, step):
        new = {Series("stream", stream=each): [Span(number, number)] for each in range(100)}
        account = store.added(account, [Arrivals.of(new)], number)
        assert len(account.files) <= files_max
    assert store.load(account).size == 100**step


def test_two_writers_of_status_lose_nothing(tmp_path):
    rng, writers, newest = Random(1), [ReadingFiles(tmp_path), ReadingFiles(tmp_path)], {}
    for serial in range(60):
        writer, run = rng.choice(writers), rng.randrange(20)
        if rng.random() < 0.3:
            writer.load()
        newest[run] = Run(RunHeartbeat(run, serial, "running", 0, 0, 0), 0, 0)
        writer.add(StatusReading(serial=serial, topics={"s": TopicStatus(runs={run: newest[run]})}))
        assert ReadingFiles(tmp_path).load().topics["s"].runs == newest
    assert len(list(tmp_path.iterdir())) <= 2


def test_a_window_takes_records_in_any_order_without_arrow():
    window = AccountWindow()
    for number in (5, 2, 1, 5):
        window.add(RecordHeader(1, 1, number, "t", "t", "a", at(number)))
    assert listed(window.report([source(1, 7, 6)], ["t"])) == [
        ("lost", 2, None, 2, 5),
        ("lost", 1, None, 5, 7),
        ("pending", 1, "at_source", 5, 7),
    ]
    module = AccountWindow.__module__
    code = f"import sys, {module}; assert not {{'numpy', 'pyarrow'}} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_hole_across_a_clock_that_was_set_back_covers_its_true_time():
    window = AccountWindow()
    for number, second in ((1, 7_201), (9, 9)):
        window.add(RecordHeader(1, 1, number, "t", "t", "a", at(second)))
    (gap,) = window.report([], ["t"]).gaps
    assert (gap.state, gap.count) == ("lost", 7)
    assert all(gap.overlaps(at(second), at(second)) for second in range(2, 9))
