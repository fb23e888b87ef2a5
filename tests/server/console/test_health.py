"""The first page's verdict on ingests, lakes and brokers."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from broker_harness.persistent_topics import produce
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S, Poller
from web_harness.fleet import status_records
from web_harness.lakes import ingest_with_a_gap

from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.ingestion import lag
from orderwire.records.status.records import encode_status
from orderwire.records.status.topics import status_topic
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.client import ConsoleBrokers, NoBrokersError
from orderwire.server.console.fleet import ingests
from orderwire.server.console.fleet.lakes import Lakes, source_rows
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.server.console.fleet.watch import FleetWatch
from orderwire.server.console.health import health
from orderwire.server.console.polling import PollReading, PollResult, UnavailableError

until = Poller(interval_s=0.05).until
CLUSTER = PollResult({"warnings": [], "offline": 0, "under_replicated": 0}, {"brokers": []})
INGEST = {"ingest": "lake/t", "state": "running", "problem": False, "lag_s": 5, "interval_s": 10}
SOURCE = {"source": "r1", "state": "online", "problem": False, "switched_off": False}
SOURCE |= {"backlog_age_s": 0, "certificate_due": False, "record_age_s": 1, "last_loss_ms": None}
SOURCE |= {"unconfirmed_s": 0}


def fleet(source=(), ingest=(), warnings=()):
    tables = {"sources": [SOURCE | dict(source)], "ingests": [INGEST | dict(ingest)]}
    return PollResult({"warnings": warnings}, tables)


def lake(*gaps, age_s=0, **state):
    now = time.time() - age_s
    read = {"lake": "lake", "readable": True, "is_empty": False, "error": None, "read_at": now}
    gaps = [{"source": "r1", "end": "then", "explanation": None} | each for each in gaps]
    rows = source_rows("lake", {"coverage": [], "gaps": gaps})
    return PollResult({"lakes": [read | {"as_of_ms": now * 1_000} | state]}, {"sources": rows})


def verdict(fleet, lakes, age_s=0):
    cluster = fleet if isinstance(fleet, Exception) else CLUSTER
    found = health(PollReading(cluster, age_s), PollReading(fleet, age_s), lakes, has_acls=False)
    return found["state"], " ".join(each.text for each in found["findings"])


def test_the_recording_is_healthy_only_if_every_part_is_known_to_work():
    absence = {"state": "unknown", "end": None}
    stopped = {"state": "stopped", "problem": True}
    no_lakes = PollResult({"lakes": []}, {"sources": []})
    for given, state, text in [
        ((fleet(), lake()), "good", ""),
        ((fleet(), lake({"state": "late", "explanation": "a test"})), "good", ""),
        ((fleet(stopped | {"switched_off": True}), lake()), "good", ""),
        ((fleet(stopped), lake(absence | {"explanation": "holidays"})), "good", ""),
        ((NoBrokersError(), no_lakes), "none", ""),
        ((fleet(stopped), lake(absence)), "bad", "The source r1 is stopped."),
        ((fleet(ingest={"state": "dead", "problem": True}), lake()), "bad", "stopped reporting"),
        ((UnavailableError("timed out"), lake()), "bad", "brokers are unavailable: timed out"),
        ((fleet(), lake({"state": "late"})), "warn", "unexplained gaps of r1"),
        ((fleet(ingest={"lag_s": 1_200}), lake()), "warn", "20 minutes behind"),
        ((fleet({"last_loss_ms": time.time() * 1_000}), lake(age_s=60)), "warn", "A recent loss"),
        ((fleet(), lake(), 60), "unknown", "slow to respond"),
        ((NoBrokersError(), lake()), "unknown", "knows no brokers"),
        ((fleet(warnings=["Denied"]), lake()), "unknown", "Denied"),
        ((fleet(), None), "unknown", "You may not see"),
        ((fleet(), no_lakes), "unknown", "no lake"),
        ((fleet(), lake(absence)), "unknown", "cannot show"),
        ((fleet(), lake(readable=False)), "unknown", "being counted"),
        ((fleet(), lake(age_s=86_400)), "unknown", "being counted"),
        ((fleet(), lake(readable=False, error="corrupt")), "unknown", "corrupt"),
    ]:
        found, findings = verdict(*given)
        assert (found, text in findings, bool(findings)) == (state, True, bool(text)), findings


@pytest.mark.parametrize("ahead_ms", [0, 3_600_000])
def test_a_bridge_whose_link_has_stalled_is_not_known_to_record(ahead_ms):
    def after(serial, age_ms=0, kind="mqtt", **status):
        logged_ms = now_ms + serial
        for record in status_records(1, logged_ms + ahead_ms, serial=serial, kind=kind, **status):
            roster.fold.add(status_topic("plant"), logged_ms, logged_ms, encode_status(record))
        roster.update(roster.fold.topics)
        return verdict(fleet(*roster.rows(logged_ms + age_ms)), lake())

    roster, now_ms = SourceRoster(), time.time_ns() // 10**6
    assert after(1, unstored_ms=1_000, interval_ms=30_000, age_ms=29_000) == ("good", "")
    assert after(2, unstored_ms=4_000, age_ms=3_000) == ("good", "")
    assert after(2, unstored_ms=4_000, age_ms=8_000) == (
        "unknown",
        "It is not yet known whether plant recorded everything in the last 12 seconds.",
    )
    assert after(3, unstored_ms=600) == ("good", "")
    assert after(4, unstored_ms=30_000, kind="ros2") == ("good", "")
    assert after(5, unstored_ms=30_000, kind="") == ("good", "")
    assert after(6, unstored_ms=12_000, state="stopped") == ("bad", "The source plant is stopped.")


@pytest.mark.network
def test_an_ingest_that_hangs_while_its_heartbeats_continue_is_stalled(tmp_path, monkeypatch):
    monkeypatch.setattr(lag, "HEARTBEAT_S", 0.05)
    monkeypatch.setattr(ingests, "STALLED_S", 0.5)
    stop, thawed = Event(), Event()

    async def watch(address):
        async def has_state(state):
            snapshot = await watching.poll()
            return [row["state"] for row in snapshot.tables["ingests"]] == [state] and snapshot

        watching = FleetWatch(ConsoleBrokers(address, None, {}))
        try:
            state, findings = verdict(await until(lambda: has_state("stalled")), lake())
            assert (state, "is making no progress" in findings) == ("bad", True)
            thawed.set()
            assert verdict(await until(lambda: has_state("running")), lake()) == ("good", "")
        finally:
            stop.set()
            thawed.set()
            await watching.disconnect()

    with BrokerProcess.start(tmp_path / "broker") as broker, ThreadPoolExecutor() as pool:
        produce(broker.address, "t", [{"value": b'{"n": 1}'}])
        given = inline_spark(), TopicSource(bootstrap=broker.address), Lake(tmp_path / "lake")
        options = {"stop": stop, "on_progress": lambda _: thawed.wait(DEADLINE_S)}
        ingest = pool.submit(ingest_table, *given, topics="t", table="t", interval_s=0.1, **options)
        asyncio.run(watch(broker.address))
        ingest.result()


@pytest.mark.network
def test_a_new_lake_is_no_error_and_a_watched_one_is_counted_again_soon(tmp_path, monkeypatch):
    monkeypatch.setattr("orderwire.server.console.fleet.lakes.PAUSE_MIN_S", 900)
    monkeypatch.setattr("orderwire.server.console.fleet.lakes.WATCHED_TIME_SHARE", 1)

    async def watch(address):
        async def has(key):
            snapshot = await lakes.poll()
            return snapshot.summary["lakes"][0][key] and snapshot

        lakes = Lakes([str(root := tmp_path / "lake")])
        new = await until(lambda: has("is_empty"))
        assert verdict(fleet(), new) == ("unknown", f"The lake {root} has no tables yet.")
        await asyncio.to_thread(ingest_with_a_gap, address, root)
        lakes.watch()
        counted = await until(lambda: has("readable"))
        assert began_ms <= counted.summary["lakes"][0]["as_of_ms"] <= time.time() * 1_000
        state, findings = verdict(fleet(), counted)
        assert (state, findings.endswith("/r1.")) == ("warn", True), findings

    began_ms = time.time() * 1_000
    with BrokerProcess.start(tmp_path / "broker") as broker:
        asyncio.run(watch(broker.address))
