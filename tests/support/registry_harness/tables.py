"""Typed ingest into a real Delta table, with its tasks in this process and without a broker."""

from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa
import pyarrow.parquet as pq
from lake_harness.inline_spark import inline_spark

from orderwire.pipeline.decoding import evolution, kinds
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.ingestion.typed import landing
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.spark.steps import run_alone
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reported_files, reset_folder
from orderwire.pipeline.storage.parts import PartWriter


@dataclass(eq=False)
class _Part:
    rows: list

    def records(self):
        return (pa.RecordBatch.from_pylist([row], RECORD) for row in self.rows)


def declared(**fields):
    return kinds.as_declared(kinds.from_arrow(pa.struct(fields.items())))


class Table:
    def __init__(self, folder, registry=None):
        self.lake, self.registry, self.offset = Lake(folder), registry, 0
        self.lake.declare("t")

    def _record(self, given):
        self.offset += 1
        fields = given if isinstance(given, dict) else {"value": given}
        return {"topic": "orders", "offset": self.offset} | fields

    def ingest(self, *tasks, schema=kinds.EMPTY, declared_only=False, upsert=False, **sources):
        """Run an ingest of one batch. Return the reasons of its dead letters.

        Each task is a list of values, or of dictionaries with the columns of records. `upsert`
        affects only how keys are decoded.
        """
        parts = [_Part([*map(self._record, task)]) for task in tasks]
        with closing(SchemaSources({}, **{"registry": self.registry} | sources)) as opened:
            run = landing.Landing(inline_spark(), self.lake, "t", opened)
            run.target = TargetTable(self.lake, "t", run.run_tasks, (), False)
            run.resume()
            kind = kinds.declare(run.recalled(run.target.stored_kind()), schema)
            self.offset += 1
            reset_folder(folder := self.lake.batch_folder("t", "test", self.offset))
            task = DecodeTask(
                kinds.declared_part(kind) if declared_only else kind, batch=0, folder=folder,
                dead_letter_folder=self.lake.root / "dead", declared_only=declared_only,
                value_framing=opened.value_framing,
                key_framing=opened.key_framing("orders", upsert=upsert),
            )  # fmt: skip
            while True:
                kind, done = run_alone(run.spark, run.decoding(task, parts))
                if not (inexact := run.prepare(task.schema(kind), kind)):
                    break
                task = replace(task, kind=evolution.loosened(kind, inexact))
        files = {name: rows for each in done for name, rows in each.files.items()}
        write = partial(reported_files, rows=files)
        self.lake.append_files("t", task.schema(kind), write, "test", self.offset)
        dead = (self.lake.root / "dead" / name for each in done for name in each.dead_letters)
        return [why for file in dead for why in pq.read_table(file)["reason"].to_pylist()]

    def rows(self):
        return self.lake.read_arrow("t").sort_by("_offset")

    def column(self, name):
        return self.rows()[name].to_pylist()

    def create_as_0_3_0(self, **columns):
        """Store one row, without the columns and properties of later releases."""
        old = [
            each for each in kinds.RECORD_METADATA if each.name not in ("_type_name", "_schema_id")
        ]
        rows = pa.table(columns | {"_offset": [0]})
        for each in (each for each in old if each.name not in rows.column_names):
            rows = rows.append_column(each, pa.nulls(1, each.type))
        self.lake.create("t", rows.schema)
        self.lake.append_files("t", rows.schema, partial(_write, rows), "test", 0)


def _write(rows, folder):
    writer = PartWriter(folder)
    writer.write(rows)
    return [folder / name for name in writer.close()]
