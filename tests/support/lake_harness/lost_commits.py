"""A `Plant` with the partitions `heat` and `flow`, and a writer that replaces its commits."""

import json

from lake_harness.recorders import totals
from orderwire.base.tabular.locations import put
from orderwire.pipeline import Lake, find_gaps
from orderwire.pipeline.journal.records import batch_in
from orderwire.pipeline.storage.delta_log import log_file


def write_both(plant):
    for where in (plant.heat, plant.flow):
        plant.write(where, 2)
        plant.write(where, undecodable=True)


def ingest_batches(plant, count):
    for _ in range(count):
        write_both(plant)
        plant.ingest()


def commits_of(lake, table):
    """Return the versions of the ingest's commits, oldest first."""
    return sorted(info["version"] for info in lake.history(table) if batch_in(info) is not None)


def replace_commit(lake, table, version, actions=()):
    """Do what a writer does that has seen no such version, and then uploads without a condition."""
    info = {"commitInfo": {"operation": "OPTIMIZE", "operationParameters": {}}}
    content = "".join(f"{json.dumps(each)}\n" for each in (info, *actions))
    put(log_file(lake.path(table), version), content.encode(), sync=False)


def check_complete(plant):
    assert plant.stored() == list(range(plant.count))
    report = find_gaps(Lake(plant.root))
    assert totals(report) == (plant.count * 2 // 3, plant.count // 3, 0, 0)
    assert ({gap.state for gap in report.gaps}, report.warnings) == ({"dead_letter"}, ())
