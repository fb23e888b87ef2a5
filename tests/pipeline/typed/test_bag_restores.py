"""A bag loads again after a restore, and not after anything else."""

import itertools
import shutil

import pytest
from bag_harness import TEXT, text, write_db3, write_mcap
from lake_harness.inline_spark import inline_spark

from orderwire.pipeline import Lake, ingest_files, optimize, vacuum
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.journal import bag_removals
from orderwire.pipeline.storage.checkpoints import checkpoint
from orderwire.pipeline.storage.delta_log import log_file

pytestmark = pytest.mark.spark
DEAD = "a_dead_letters"


def messages(numbers):
    """Topic `a` has the even numbers, of which 4 is undecodable."""
    return [("ab"[n % 2], TEXT, n * 10**6, b"bad" if n == 4 else text(n)) for n in numbers]


class Bags:
    def __init__(self, spark, folder):
        self.spark, self.lake, self.folder = spark, Lake(folder / "lake"), folder / "bags"
        self.folder.mkdir()

    def add(self, name, numbers):
        (write_db3 if name.endswith("db3") else write_mcap)(self.folder / name, messages(numbers))
        return self.ingest()

    def ingest(self):
        done = ingest_files(self.spark, Lake(self.lake.root), self.folder)
        assert done.damage == []
        return {table: rows for table, rows in done.rows.items() if rows}

    def numbers(self):
        tables = (self.lake.read_arrow(name)["data"].to_pylist() for name in "ab")
        return sorted(map(int, itertools.chain(*tables))), self.lake.rows(DEAD)

    def undo_last(self, table):
        self.lake.delta(table).restore(self.lake.version(table) - 1)

    def forget_history(self, table):
        optimize(self.lake, table)
        for _ in range(2):
            version = self.lake.rewrite(table, self.lake.existing(table), [], "other", 0).version
            checkpoint(self.lake.path(table), version)
        vacuum(self.lake, table, 0)
        assert self.lake.commit_info(table, 1) is None


@pytest.fixture
def bags(tmp_path):
    return Bags(inline_spark(), tmp_path)


def whole(count, *without):
    return [n for n in range(count) if n not in (4, *without)], 1


@pytest.mark.parametrize("name", ["one.mcap", "one.db3"])
def test_a_restored_table_gets_each_message_once(bags, name):
    bags.add(name, range(10))
    shutil.copy(bags.folder / name, bags.folder / f"copy-{name}")
    for tables, added in ((["a"], {"a": 4}), ([DEAD], {DEAD: 1}), (["a", "b"], {"a": 4, "b": 5})):
        for table in tables:
            bags.lake.delta(table).restore(0)
        assert (bags.ingest(), bags.numbers()) == (added, whole(10))
    bags.lake.delta("b").restore(1)  # to the first load's rows
    bags.forget_history("a")
    assert (bags.ingest(), bags.numbers()) == ({}, whole(10))


def test_the_later_part_of_a_bag_loads_again_after_the_history_has_expired(bags, delta_sql):
    bags.add("growing.db3", range(10))
    version = bags.lake.version("a")
    bags.add("growing.db3", range(10, 16))
    delta_sql(f"restore delta.`{bags.lake.path('a')}` version as of {version}")
    bags.forget_history("a")
    assert (bags.ingest(), bags.numbers()) == ({"a": 3}, whole(16))


def test_erased_and_deleted_rows_stay_out_and_are_reported(bags, caplog):
    bags.add("first.mcap", range(10))
    bags.add("second.mcap", [10])
    bags.add("third.mcap", [12])
    bags.undo_last("a")
    assert erase(bags.lake, ["a"], Device([], [], [("data", "10")]))["a"] == 1
    bags.lake.delta("b").delete("data = '3'")
    assert (bags.ingest(), bags.numbers()) == ({"a": 1}, whole(13, 3, 10, 11))
    assert "1 messages of these files were erased from table a" in caplog.text
    assert "1 messages of these files were deleted from table b" in caplog.text

    shutil.rmtree(bags.lake.path("a") / bag_removals.FOLDER)  # as release 0.5.0 leaves it
    assert bags.ingest() == {}
    bags.add("fourth.mcap", [14])
    bags.undo_last("a")
    assert (bags.ingest(), bags.numbers()) == ({"a": 1}, whole(15, 3, 10, 11, 13))


def test_rows_are_not_doubled_after_their_transaction_has_expired(bags):
    bags.add("one.mcap", range(10))
    commit = log_file(bags.lake.path("b"), 1)
    lines = commit.read_text().splitlines(keepends=True)
    commit.write_text("".join(line for line in lines if not line.startswith('{"txn"')))
    assert (bags.ingest(), bags.numbers()) == ({}, whole(10))


def test_a_stored_removal_stays_readable(tmp_path):
    (lake := Lake(tmp_path)).declare("a")
    (folder := tmp_path / "a/_bags").mkdir(parents=True)
    (folder / "1.json").write_text('{"version":1,"blocks":[[7,43]],"plans":["bag-1"]}')
    assert bag_removals.removals(lake, "a") == bag_removals.BagRemoval(1, {(7, 43)}, {"bag-1"})
