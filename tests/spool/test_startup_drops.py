"""Start-up drops are listed, but neither fail nor displace or blur a loss."""

import json
from collections import Counter

import pytest
from broker_harness.dated_log import DatedRun, ns, window
from broker_harness.persistent_topics import consume, produce
from click.testing import CliRunner
from msgspec.structs import replace
from web_harness.fleet import status_records

from orderwire.base import NS_PER_S
from orderwire.cli.main import main
from orderwire.cli.shell.gap_output import gap_table, gap_totals
from orderwire.pipeline.account.report import Gap
from orderwire.pipeline.sequences.arrivals import Arrivals
from orderwire.pipeline.sequences.segments import Account, Segments
from orderwire.pipeline.sequences.spans import Series, Span
from orderwire.records.status.records import (
    STARTUP,
    Drop,
    RingStatus,
    WindowStatus,
    decode_status,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic
from orderwire.server.console.fleet.metrics import fleet_families
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.server.console.polling import PollResult
from orderwire.spool.status.drops import DropLog

NOW_MS = 1_800_000_000_000


def drop(topic, second, count=1, reason=STARTUP, before=0):
    return Drop(topic, reason, second * NS_PER_S, (second + 1) * NS_PER_S, count, before)


def entries(log):
    return [each for _, page in log.slots.take_changes() for each in page]


def test_a_boot_and_a_periodic_tool_leave_each_loss_its_topic_and_time():
    log = DropLog()
    boot = {f"r1/t{number}": 2 for number in range(2_000)}
    for topic, count in boot.items():
        log.add(drop(topic, 0, count))
    losses = []
    for start in range(10_000):
        log.add(drop("r1/parameter_events", 10 * start))
        if start % 10 == 0:
            losses.append(drop("r1/imu", 10 * start, reason="lost", before=len(losses)))
            log.add(losses[-1])
    listed = entries(log)
    assert {each for each in listed if each.reason == "lost"} == set(losses)
    counts = Counter()
    for each in listed:
        counts[each.topic] += each.count
    assert counts == {**boot, "r1/parameter_events": 10_000, "r1/imu": 1_000}
    assert len(listed) < len(boot) + len(losses) + 300


def test_ever_new_topics_stay_bounded_and_counted():
    log = DropLog()
    for number in range(10_000):
        log.add(drop(f"r1/t{number}", 10 * number))
    listed = entries(log)
    assert len(listed) < 4_400
    assert sum(each.count for each in listed if each.reason == STARTUP) == 10_000


def console(drops):
    roster, topic = SourceRoster(), status_topic("fleet/r1")
    for record in status_records(1, NOW_MS, drops=drops):
        roster.fold.add(topic, 0, NOW_MS, encode_status(record))
    roster.update([topic])
    return roster


def metrics(roster):
    tables = {"sources": roster.rows(NOW_MS), "ingests": []}
    families = fleet_families(PollResult({"warnings": []}, tables))
    return {each.name: list(each.samples) for each in families}


@pytest.mark.parametrize("losses", [[], [drop("imu", 0, 5, "earlier")]])
def test_the_console_lists_them_apart_and_no_metric_changes(losses):
    startups = [drop("events", 10 * number, before=number) for number in range(200)]
    startups += [drop("events", 5, None), drop("scan", 7, None), drop("odom", 8, 3)]
    roster = console(losses + startups)
    assert metrics(roster) == metrics(console(losses))
    assert roster.losses() == console(losses).losses()
    rows = {row["topic"]: (row["count"], row["is_lower_bound"]) for row in roster.startups()}
    assert rows == {"events": (200, True), "scan": (None, False), "odom": (3, False)}


def test_the_text_has_few_lines_for_them_after_all_other_gaps():
    def gap(topic, state, count):
        return Gap(source="r1", topic=topic, start_ns=0, end_ns=1, state=state, count=count)

    gaps = [gap("events", "startup", 1)] * 500 + [gap("scan", "startup", None)]
    gaps += [gap("camera", "kept", None), gap("imu", "lost", 7)]
    rows = [line.split() for line in gap_table(gaps).splitlines()[1:]]
    shown = [(row[1], row[5]) for row in rows]
    assert shown == [("imu", "7"), ("camera", "-"), ("events", "500"), ("scan", "-")]
    assert gap_totals(gaps).endswith("samples missed at start-up: at least 500")
    assert gap_totals([gaps[500]]) == "start-ups that may lack samples: 1"
    gaps += [gap(f"t{number}", "startup", 1) for number in range(2_000)]
    assert gap_table(gaps).splitlines()[23:] == ["and 1,982 more; --json lists all"]


def test_the_account_forgets_past_dds_writers_unless_their_numbers_jump(tmp_path, monkeypatch):
    def writer(topic, guid):
        return Series("publisher", "log", topic=topic, source="r1", publisher=str(guid))

    monkeypatch.setattr("orderwire.pipeline.sequences.segments.MERGED_SERIES_MAX", 500)
    segments = Segments(tmp_path)
    slow, lossy, only = writer("events", "slow"), writer("events", "lossy"), writer("map", 0)
    full = {Series("stream", stream=number): [Span(1, 1)] for number in range(600)}
    batches = [full | {slow: [Span(1, 1)]}]
    batches.append({slow: [Span(2, 2)], lossy: [Span(1, 1), Span(5, 5)], only: [Span(1, 1)]})
    for first in range(0, 10_000, 100):
        batches.append({writer("events", n): [Span(2, 3, n, n)] for n in range(first, first + 100)})
    batches.append({slow: [Span(3, 3)]})
    account = Account()
    for number, batch in enumerate(batches):
        account = segments.added(account, [Arrivals.of(batch)], number)
    numbers = segments.load(account).numbers()
    assert len(numbers) < 2_000
    assert numbers.keys() >= {*full, only, writer("events", 9_999)}
    assert numbers[slow] == [Span(1, 3)]
    assert numbers[lossy] == [Span(1, 1), Span(5, 5)]


@pytest.mark.parametrize(("reason", "state"), [(STARTUP, "startup"), ("earlier", "lost")])
def test_record_and_fetch_list_them(orderwire_broker, name, tmp_path, monkeypatch, reason, state):
    topic = f"{name}/camera"
    run = DatedRun(orderwire_broker, name, topic, [3, 4], "ros2").upload()
    run.report(0, 9, drops=[Drop(topic, reason, ns(2), ns(3), 5)])
    request_id = 7
    monkeypatch.setattr("secrets.randbits", lambda _: request_id)
    finished = WindowStatus(request_id, ns(1), ns(8), False, False, True, 2, 0, 0)
    page = decode_status(consume(orderwire_broker, status_topic(name))[0].value())
    page = replace(page, serial=2, ring=RingStatus((topic,), 0, 1), windows=(finished,))
    record = {"key": status_key(page), "value": encode_status(page)}
    produce(orderwire_broker, status_topic(name), [record])
    options = f"--address={orderwire_broker}", *window(1, 8), "--json"
    for command in ["record", f"{tmp_path}/a.mcap", f"--read={topic}"], ["fleet", "fetch", name]:
        result = CliRunner().invoke(main, [*command, *options])
        assert result.exit_code == (state == "lost"), result.output
        (gap,) = json.loads(result.stdout)["gaps"]
        assert (gap["topic"], gap["state"], gap["count"]) == (topic, state, 5)
