"""Which messages of the blocks that a table has taken are still among its rows.

A Delta `RESTORE` keeps an application's transaction and removes its rows, and the history that
shows this expires. The rows therefore decide. A restore undoes whole commits, so a table has lost a
commit's messages of one file if it has none of them. If it has some, a `DELETE` removed the others.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from orderwire.base import NS_PER_MS
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.ingestion.bags.matching import (
    BagDataFile,
    BlockSearch,
    count_block_rows,
    list_block_rows,
)
from orderwire.pipeline.ingestion.bags.tasks import Present
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.journal.bag_positions import INDEX_BITS, Expected
from orderwire.pipeline.journal.bag_removals import DEAD_POSITIONS, POSITIONS, removals
from orderwire.pipeline.spark.steps import Steps, Tasks
from orderwire.pipeline.storage.features import check_readable
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX

_LOG = logging.getLogger(__name__)


Undone = dict[str, tuple[Present, ...]]


class BlockPresence(NamedTuple):
    """The result of comparing blocks, named by their digests, with a table's rows."""

    undone: Undone
    """The blocks to load again, with the messages that remain."""
    unrecorded: set[str]
    """The blocks whose rows the table has, although their transaction has expired."""
    deleted: int
    """The missing messages that another program has deleted."""
    erased: int
    """The missing messages that an erasure or an expiry has removed."""


def check(
    lake: Lake,
    table: str,
    blocks: Mapping[str, Expected],
    plans: Mapping[str, Collection[str]],
    staging: Location,
    *,
    retry: bool = False,
) -> Steps[BlockPresence]:
    """Compare an existing table with planned blocks. `plans` are those that it has committed.

    With `retry`, first delete their dead letters, so that those messages count as lost.
    """
    dead_table = table + DEAD_SUFFIX
    removal = removals(lake, table)
    lake.declare(dead_table)
    erased = {key for key, each in blocks.items() if each.block in removal.blocks}
    erased.update(key for plan in removal.plans for key in plans.get(plan, ()) if key in blocks)
    if retry:
        yield from _delete_letters(lake, dead_table, blocks, plans, erased)
    counts = yield from count_rows(lake, {table: blocks, dead_table: blocks})
    rows = counts[table]
    letters = counts[dead_table]
    missing = {key: each.messages - rows[key] - letters[key] for key, each in blocks.items()}
    held = set[str]()
    undone = set[str]()
    for plan, digests in plans.items():
        by_file = defaultdict(list)
        for key in blocks.keys() & digests:
            by_file[blocks[key].block[0]].append(key)
        for keys in by_file.values():
            held.update(keys)
            if not (lacking := [key for key in keys if missing[key] > 0 and key not in erased]):
                continue
            had_letters = lake.recorded(dead_table, plan) is not None
            if not any(map(rows.get, keys)) or (had_letters and not any(map(letters.get, keys))):
                undone.update(lacking)
    remaining: Undone = dict.fromkeys(undone, ())
    if partly := {key: blocks[key] for key in undone if rows[key] or letters[key]}:
        searches = [*_searches(lake, table, partly), *_searches(lake, dead_table, partly)]
        listed = yield Tasks(partial(list_block_rows, staging), searches)
        files = tuple(file for own in listed for file in own)
        remaining |= {key: (Present(files, key),) for key in partly if files}
    return BlockPresence(
        remaining,
        {key for key in blocks.keys() - held if rows[key] or key in erased},
        sum(max(0, missing[key]) for key in held - undone - erased),
        sum(max(0, missing[key]) for key in erased),
    )


def _delete_letters(
    lake: Lake,
    dead_table: str,
    blocks: Mapping[str, Expected],
    plans: Mapping[str, Collection[str]],
    erased: Collection[str],
) -> Steps[None]:
    """Delete in one commit the dead letters that `check` will load again, also after a crash."""
    counts = yield from count_rows(lake, {dead_table: blocks})
    letters = counts[dead_table]
    with_letters = [plan for plan in plans if lake.recorded(dead_table, plan) is not None]
    loadable = {key for plan in with_letters for key in plans[plan]}.difference(erased)
    kept_files = {blocks[key].block[0] for key in letters.keys() - loadable}
    retried = {key: blocks[key] for key in letters if blocks[key].block[0] not in kept_files}
    if kept := sum(letters[key] for key in letters.keys() - retried.keys()):
        _LOG.warning(
            "%d rows of %s are not retried, because messages of their files were erased or have "
            "expired; ingest these files into another lake",
            *(kept, dead_table),
        )
    if retried:
        dead_letters.delete(lake, dead_table, _predicate(retried.values()))


def _predicate(blocks: Iterable[Expected]) -> str:
    """Select the dead letters of these blocks, without a level of nesting for each."""
    cases = []
    for each in blocks:
        partition, offset = each.block
        cases.append(
            f'when "partition" = {partition} '
            f'and "offset" between {offset << INDEX_BITS} and {((offset + 1) << INDEX_BITS) - 1} '
            f"and timestamp_ms between {each.first_ns // NS_PER_MS} "
            f"and {each.last_ns // NS_PER_MS} then 1"
        )
    return f"case {' '.join(cases)} else 0 end > 0"


def count_rows(
    lake: Lake, tables: Mapping[str, Mapping[str, Expected]]
) -> Steps[dict[str, Counter[str]]]:
    """Return how many rows each table has of each of its blocks."""
    searches = [each for name, blocks in tables.items() for each in _searches(lake, name, blocks)]
    results = yield Tasks(count_block_rows, searches)
    counts = {name: Counter[str]() for name in tables}
    for search, found in zip(searches, results, strict=True):
        counts[search.table].update(found)
    return counts


def _searches(lake: Lake, name: str, blocks: Mapping[str, Expected]) -> Iterator[BlockSearch]:
    """Yield a search of each file that may have rows of these blocks."""
    columns, unit_ns = (DEAD_POSITIONS, NS_PER_MS) if name.endswith(DEAD_SUFFIX) else (POSITIONS, 1)
    wanted = pa.table(
        {
            "key": list(blocks),
            "partition": pa.array((each.block[0] for each in blocks.values()), pa.int32()),
            "block": [each.block[1] for each in blocks.values()],
            "first": [each.first_ns // unit_ns for each in blocks.values()],
            "last": [each.last_ns // unit_ns for each in blocks.values()],
        }
    )
    partitions = {each.block[0] for each in blocks.values()}
    if (table := lake.snapshot(name)) is None:
        return
    for file, about in table.files.items():
        low, high = (about.get(f"{bound}.{columns.names[0]}") for bound in ("min", "max"))
        if low is not None and high is not None and not any(low <= p <= high for p in partitions):
            continue
        check_readable(table, [file])
        stored = BagDataFile(file, table.partition(file), about["size_bytes"])
        yield BlockSearch(name, stored, columns, wanted)
