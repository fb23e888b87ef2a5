"""The work of a batch, a restart and a gap report does not follow the age of a lake."""

import cProfile
import os
from collections import Counter
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from deltalake import DeltaTable
from lake_harness.aged_lakes import FLEET, PLANT, Site

from orderwire.pipeline import Lake, find_gaps
from orderwire.pipeline.account.trimming import AccountTrimming
from orderwire.pipeline.sequences import segments
from orderwire.pipeline.sequences.arrivals import Arrivals
from orderwire.pipeline.sequences.segments import Account, Segments
from orderwire.pipeline.sequences.spans import EARLIEST_MS, Series, Span
from orderwire.server.broker import BrokerProcess

WORKLOADS = {"fleet": FLEET, "plant": PLANT}


@contextmanager
def counted(work, name):
    """Count Python's calls, and the entries of the longest log that deltalake lists."""
    opening = DeltaTable.__init__

    def listing(table, table_uri, *arguments, **options):
        work["listed"] = max(work["listed"], len(os.listdir(Path(table_uri, "_delta_log"))))
        opening(table, table_uri, *arguments, **options)

    with patch.object(DeltaTable, "__init__", listing), cProfile.Profile() as profile:
        yield
    work[name] = sum(each.callcount for each in profile.getstats())


def work_of(site):
    work = Counter()

    def later_batches():
        yield from site.batches(2)
        with counted(work, "batch"):
            yield from site.batches(2)

    site.follow(later_batches())
    with counted(work, "restart"):
        site.follow(site.batches(1))
    with counted(work, "gaps"):
        report = find_gaps(Lake(site.root))
    assert sum(each.rows for each in report.coverage) == site.written
    assert Lake(site.root).rows(site.tables[0]) == site.written
    return work


@pytest.mark.parametrize("kind", WORKLOADS)
def test_a_full_log_costs_at_most_twice_as_much_as_that_of_a_day(tmp_path, kind):
    # Both lakes are then at a similar distance from their checkpoints.
    workload = replace(WORKLOADS[kind], topics=1, batches_per_day=142, run_days=10)
    works = []
    with BrokerProcess.start(tmp_path / "broker") as broker:
        for days in (1, 51):
            with closing(Site(broker.address, tmp_path / str(days), workload, days)) as site:
                works.append(work_of(site))
    young, old = works
    assert all(old[name] <= 2 * young[name] for name in young), works


def test_an_ingest_without_new_records_repairs_its_checkpoints(servers, tmp_path):
    workload = replace(FLEET, topics=1, batches_per_day=100)
    with closing(Site(servers, tmp_path, workload, days=1)) as site:
        site.ingest()
        files = list(tmp_path.rglob("*.checkpoint.parquet"))
        assert len(files) == 2
        for file in files:
            file.write_bytes(b"")
        assert sum(each.rows for each in find_gaps(Lake(tmp_path)).coverage) == site.written
        site.ingest()
    rows = [len(DeltaTable(file.parents[1]).to_pyarrow_dataset().to_table()) for file in files]
    assert sorted(rows) == [0, site.written]


def daily_account(stored, rng):
    """Return 40 days of streams and DDS writers. Some last several days, and some have holes."""
    account = Account()
    for day in range(40):
        time_ms, numbers = EARLIEST_MS + day, {}
        for stream in rng.sample(range(10 * day + 1, 10 * day + 40), 10):
            span = Span(10 * day + rng.choice([1, 1, 2]), 10 * day + 10, time_ms, time_ms)
            numbers[Series("stream", "log", stream=stream)] = [span]
            numbers[Series("publisher", "log", topic="t", publisher=str(stream))] = [span]
        account = stored.added(account, [Arrivals.of(numbers)], day)
    return account


@pytest.mark.parametrize("seed", range(3))
def test_an_old_account_is_trimmed_and_read_in_parts(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(segments, "MERGED_SERIES_MAX", 50)
    account = daily_account(stored := Segments(tmp_path), Random(seed))
    whole = stored.load(account)
    evidence = stored.load_evidence(account).numbers()
    left_out = {s: own for s, own in whole.numbers().items() if evidence.get(s) != own}
    assert {(series.kind, len(own)) for series, own in left_out.items()} == {("publisher", 1)}

    trimming = AccountTrimming(EARLIEST_MS + 6, lambda _: True, ended=set(range(1, 60)))
    rest, taken = stored.extract(account, trimming.concerned(stored.parts(account)), 40)
    assert taken.size < whole.size / 3
    trimmed = stored.added(rest, [trimming.applied(taken)], 40)
    assert stored.load(trimmed).numbers() == trimming.applied(whole).numbers()
