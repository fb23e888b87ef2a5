"""How many requests a fleet's lake causes in an object store."""

import os
import time
import uuid
from collections import Counter
from unittest.mock import patch

import pyarrow as pa
import pytest
from click.testing import CliRunner
from lake_filters import append
from lake_harness.counting_proxy import counting_proxy
from lake_harness.inline_spark import inline_spark
from lake_harness.store_costs import Tables

from orderwire.cli.main import main
from orderwire.pipeline import Lake, find_gaps, optimize
from orderwire.pipeline.maintenance import compaction, upkeep
from orderwire.pipeline.storage import checkpoints, retention
from orderwire.server.console.tables import lakes

pytestmark = pytest.mark.needs("seaweedfs")
TABLES = 12
FEW = 2


@pytest.fixture(scope="module")
def proxy(seaweedfs, bucket):
    with counting_proxy(seaweedfs) as started, patch.dict(os.environ, AWS_ENDPOINT_URL=started.url):
        yield started


@pytest.fixture(scope="module")
def fleet(servers, bucket, proxy):
    """The tables, and the cost of a batch for all of them, for a few, and for none."""
    tables = Tables(inline_spark(), servers, bucket / uuid.uuid4().hex, proxy, TABLES)
    with patch.object(upkeep, "VISITS_S", 3_600):  # the first maintenance visits every table
        *_, full, few, idle = tables.follow([TABLES, TABLES, TABLES, FEW, 0])
    return tables, {"full": full, "few": few, "idle": idle}


def per_table(tables, cost):
    return Counter(name for each in cost.requests for name in tables.names if name in each)


def test_a_table_with_rows_takes_at_most_8_requests_per_batch(fleet):
    tables, costs = fleet
    assert set(per_table(tables, costs["full"]).values()) == {6}
    full, few = (Counter(map(is_staging, costs[each].requests)) for each in ("full", "few"))
    assert full[True] == few[True]
    assert (full.total() - few.total()) / (TABLES - FEW) <= 8


def is_staging(request):
    return "_fleet/staged" in request


def test_an_idle_table_takes_no_request(fleet):
    tables, costs = fleet
    assert set(per_table(tables, costs["few"])) == set(tables.names[:FEW])
    assert not per_table(tables, costs["idle"])


def test_a_restart_reads_each_commit_once(fleet):
    tables, _ = fleet
    (restart,) = tables.follow([0])
    assert max(per_table(tables, restart).values()) <= 40
    commits = Counter(each for each in restart.requests if "/_delta_log/0" in each.split("?")[0])
    assert {commits[each] for each in commits if tables.names[-1] in each} == {1}


@pytest.mark.parametrize(
    ("work", "requests_max"),
    [
        (find_gaps, 25),
        (lambda lake: CliRunner().invoke(main, ["lake", "status", "--lake", str(lake.root)]), 15),
        (lambda lake: lakes.listing([str(lake.root)]), 2),
    ],
    ids=["gaps", "status", "console"],
)
def test_a_reader_takes_few_requests_per_table(fleet, work, requests_max):
    tables, _ = fleet
    cost = tables.cost_of(work)
    assert 0 < per_table(tables, cost)[tables.names[-1]] <= requests_max, cost.requests
    assert len(cost.requests) <= TABLES * requests_max + 80


def test_a_merge_takes_two_requests_per_file(servers, bucket, proxy, monkeypatch):
    monkeypatch.setattr(compaction, "TIER_FILES_MAX", 6)
    tables = Tables(inline_spark(), servers, bucket / uuid.uuid4().hex, proxy, 1)
    *_, plain, merging = tables.follow([1] * 6)
    assert len(Lake(tables.root).files(tables.names[0])) == 1
    assert (per_table(tables, merging) - per_table(tables, plain)).total() <= 2 * 6 + 10


def test_a_vacuum_finds_the_recent_removals_without_reading_every_commit(
    bucket, proxy, monkeypatch
):
    lake = Lake(bucket / uuid.uuid4().hex)
    for batch in range(24):
        append(lake, "t", pa.table({"id": [batch]}), batch)
        if batch % 4 == 3:
            optimize(lake, "t")
        if batch == 19:
            checkpoints.checkpoint(lake.path("t"), lake.version("t"))
    log = retention.LogListing(table := lake.existing("t"))
    # As if the first commits, with two merges, were made six days ago.
    log._times[:12] = time.time() - 6 * retention.DAY_S
    expected = set(log.removals(6, table.version()))
    proxy.clear()
    found = set(log.removals_since(6))
    assert len(proxy.requests()) == (11 - 6) + 1 + (table.version() - 25)
    assert expected <= found
    assert not found & set(table.files)
