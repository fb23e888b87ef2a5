"""Decodes the records of tables with the same ROS 2 type together.

Decoding has a fixed cost of about a thousand records, and most topics of a robot share a few types.
The joint result is used only if every record has become a row of the tables' present type.
Otherwise each table is decoded on its own, so no table is affected by the records of another.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import fields
from operator import attrgetter
from typing import Any

import pyarrow as pa

from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.ingestion.fleet.tasks import StagedRecords
from orderwire.pipeline.ingestion.typed.task import Decoded, DecodeTask
from orderwire.pipeline.spark.sizes import BATCH_BYTES
from orderwire.pipeline.spark.steps import Bundle, Call, call_each
from orderwire.records.schemas import Schema

_settings = attrgetter(*(each.name for each in fields(Decoding)), "trim_headers")


def by_type(calls: Sequence[Call]) -> list[Bundle]:
    """Bundle the calls that decode in the same way, up to `BATCH_BYTES`."""
    candidates: dict[frozenset[Any], list[list[int]]] = defaultdict(list)
    for index, (task, part) in enumerate(calls):
        if not (
            isinstance(task, DecodeTask) and isinstance(part, StagedRecords) and _has_ros_type(task)
        ):
            continue
        groups = candidates[frozenset(task.schemas)]
        for group in groups:
            size = part.size_bytes + sum(calls[each][1].size_bytes for each in group)
            if size <= BATCH_BYTES and _settings(calls[group[0]][0]) == _settings(task):
                group.append(index)
                break
        else:
            groups.append([index])
    found = (group for groups in candidates.values() for group in groups)
    return [Bundle(_decode_together, group) for group in found if len(group) > 1]


def _has_ros_type(task: DecodeTask) -> bool:
    encodings = {isinstance(each, Schema) and each.encoding for each in task.schemas.values()}
    return encodings == {"cdr"} and bool(task.kind.fields)


def _decode_together(calls: Sequence[tuple[Any, StagedRecords]]) -> list[Decoded]:
    tasks: list[DecodeTask] = [task for task, _ in calls]
    inputs = [pa.Table.from_batches(part.records()) for _, part in calls]
    (records,) = pa.concat_tables(inputs).combine_chunks().to_batches()
    run = RowMaker(tasks[0])
    pieces = run.decode(records)
    if not _is_routine(run, pieces, len(records)):
        return call_each(calls)
    rows = tasks[0].as_stored(pieces[0])
    reports = []
    start = 0
    for task, own in zip(tasks, inputs, strict=True):
        writer = task.row_writer()
        writer.write(rows.slice(start, len(own)))
        start += len(own)
        writers = tuple(run.decoder.writers)
        reports.append(Decoded(run.kinds, writer.close(), {}, writers=writers))
    return reports


def _is_routine(run: RowMaker, pieces: Sequence[Any], count: int) -> bool:
    if run.grouper.missing or run.notes or run.decoder.inexact or len(run.kinds) > 1:
        return False
    return len(pieces) == 1 and isinstance(pieces[0], pa.Table) and len(pieces[0]) == count
