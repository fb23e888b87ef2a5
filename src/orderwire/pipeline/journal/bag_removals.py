"""The blocks of bags from which an erasure or an expiry has removed rows. They never load again."""

import hashlib
from collections.abc import Iterable
from typing import Literal

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import parsed
from orderwire.base.tabular.locations import files_under, put
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.bag_positions import INDEX_BITS, BlockId
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import file_batches
from orderwire.pipeline.storage.tables import DEAD_SUFFIX

FOLDER = "_bags"
"""The plans of a lake, and within a table's folder its removals."""
POSITIONS = pa.schema(
    [("_partition", pa.int32()), ("_offset", pa.int64()), ("_log_time_ns", pa.int64())]
)
DEAD_POSITIONS = pa.schema(
    [("partition", pa.int32()), ("offset", pa.int64()), ("timestamp_ms", pa.int64())]
)
_ERASURE = "erase"
"""The application id of the erasures of release 0.5.0, which recorded no blocks."""


class BagRemoval(msgspec.Struct):
    """The content of `TABLE/_bags/DIGEST.json`."""

    version: Literal[1]
    blocks: set[BlockId]
    plans: set[str]
    """The plans that the table held when an unrecorded erasure was noticed."""


def record_removal(lake: Lake, name: str, files: Iterable[str]) -> None:
    """Call this before a commit removes rows of these files on purpose."""
    table = name.removesuffix(DEAD_SUFFIX)
    stored = lake.snapshot(table)
    if stored is None or "_log_time_ns" not in stored.columns.names:
        return
    if not (lake.root / FOLDER).exists():
        return
    columns, own = POSITIONS if name == table else DEAD_POSITIONS, lake.existing(name)
    blocks: set[BlockId] = set()
    for file in files:
        for rows in file_batches(file, columns, own.partition(file)):
            partition, offset, _ = rows.drop_null().columns
            ids = pa.table([partition, pc.shift_right(offset, INDEX_BITS)], ["partition", "block"])
            distinct = ids.group_by(ids.column_names).aggregate([])
            blocks.update((row["partition"], row["block"]) for row in distinct.to_pylist())
    earlier = removals(lake, table)
    # Even an empty record shows that the erasure which follows is not an unrecorded one.
    if blocks - earlier.blocks or not files_under(lake.path(table) / FOLDER):
        _store(lake, table, BagRemoval(1, blocks - earlier.blocks, set()))


def removals(lake: Lake, table: str) -> BagRemoval:
    """Return all removals from a table and its dead letters. Raises LakeError."""
    whole, decode = BagRemoval(1, set(), set()), msgspec.json.Decoder(BagRemoval).decode
    files = [file for file in files_under(lake.path(table) / FOLDER) if file.suffix == ".json"]
    for file in files:
        each = parsed(decode, file.read_bytes(), f"cannot read {file}", LakeError)
        whole.blocks |= each.blocks
        whole.plans |= each.plans
    if not files and lake.recorded(table, _ERASURE) is not None:
        plans = (file.stem for file in files_under(lake.root / FOLDER))
        whole.plans = {plan for plan in plans if lake.recorded(table, plan) is not None}
        _store(lake, table, whole)
    return whole


def _store(lake: Lake, table: str, removal: BagRemoval) -> None:
    content = msgspec.json.encode(removal, order="deterministic")
    name = f"{hashlib.sha256(content).hexdigest()[:32]}.json"
    put(lake.path(table) / FOLDER / name, content, sync=True)
