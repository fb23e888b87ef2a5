"""Which blocks of MCAP files and ROS bags the tables hold.

A plan lists the blocks for each table, and is stored before any of them is committed. A table has
taken a plan's blocks if its Delta log has the plan's transaction, so nothing else must be atomic.
`presence` finds those that it has lost since.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Literal

import msgspec

from orderwire.base import parsed
from orderwire.base.tabular.locations import Location, files_under, put
from orderwire.pipeline.errors import FencedError, LakeError
from orderwire.pipeline.ingestion.bags import presence
from orderwire.pipeline.journal.bag_positions import Expected
from orderwire.pipeline.journal.bag_removals import FOLDER
from orderwire.pipeline.spark.steps import Steps
from orderwire.pipeline.storage.lake import Lake


class BagPlan(msgspec.Struct):
    """The content of `LAKE/_bags/APPLICATION.json`."""

    version: Literal[1]
    blocks: list[str]
    """Digests of the file's identity, the block's offset and its bytes."""
    tables: dict[str, list[int]]
    """Indexes into `blocks`."""
    cuts: dict[str, int]
    """Where unfinished files ended, by identity. If one grows, a block must end there again."""


class BagLedger:
    """The stored plans. Its creator holds the lock of the lake's bags."""

    def __init__(self, lake: Lake) -> None:
        self._lake = lake
        self.cuts: dict[str, set[int]] = defaultdict(set)
        self._held: dict[str, set[str]] = defaultdict(set)
        self._open: dict[str, dict[str, set[str]]] = defaultdict(dict)
        """Table → application → the blocks of a plan that it has not committed."""
        self._committed: dict[str, dict[str, set[str]]] = defaultdict(dict)
        """The same for the plans that it had committed when this ledger was read."""
        self._checked: dict[str, set[str]] = defaultdict(set)
        """Table → the blocks that were compared with its rows, or committed by this ledger."""
        self._undone: dict[str, set[str]] = defaultdict(set)
        self._taken: dict[str, set[str]] = defaultdict(set)
        """Table → the plans that this ledger has yielded."""
        planned: dict[str, dict[str, set[str]]] = defaultdict(dict)
        self._known: set[str] = set()
        for application, plan in self._unknown_plans():
            self._known.add(application)
            for identity, offset in plan.cuts.items():
                self.cuts[identity].add(offset)
            for table, indexes in plan.tables.items():
                planned[table][application] = {plan.blocks[at] for at in indexes}
        for table, plans in planned.items():
            lake.declare(table)
            for application, blocks in plans.items():
                if lake.recorded(table, application) is not None:
                    self._held[table] |= blocks
                    self._committed[table][application] = blocks
                else:
                    self._open[table][application] = blocks

    def _unknown_plans(self) -> Iterator[tuple[str, BagPlan]]:
        decode = msgspec.json.Decoder(BagPlan).decode
        for file in files_under(self._lake.root / FOLDER):
            if file.suffix == ".json" and file.stem not in self._known:
                yield file.stem, parsed(decode, file.read_bytes(), f"cannot read {file}", LakeError)

    def check_fence(self, table: str) -> None:
        """Raise FencedError if another ingest has committed a plan since the ledger was read."""
        others = [name for name, plan in self._unknown_plans() if table in plan.tables]
        for application in {*others, *self._open[table]} - self._taken[table]:
            if self._lake.recorded(table, application) is not None:
                raise FencedError(f"another ingest of files has committed to {table}; run again")

    def check_rows(
        self, table: str, blocks: Mapping[str, Expected], staging: Location, *, retry: bool = False
    ) -> Steps[presence.BlockPresence]:
        """Compare planned blocks with a table's rows, and hold only those that it has not lost."""
        self._lake.declare(table)
        blocks = {key: each for key, each in blocks.items() if key not in self._checked[table]}
        if not blocks or self._lake.version(table) is None:
            return presence.BlockPresence(undone={}, unrecorded=set(), deleted=0, erased=0)
        plans = self._committed[table]
        found = yield from presence.check(self._lake, table, blocks, plans, staging, retry=retry)
        self._checked[table].update(blocks)
        self._undone[table].update(found.undone)
        self._held[table] |= found.unrecorded
        self._held[table] -= found.undone.keys()
        return found

    def planned(self) -> set[str]:
        """Return the blocks that a table holds or was meant to take."""
        unfinished = (blocks for plans in self._open.values() for blocks in plans.values())
        return set[str]().union(*self._held.values(), *self._undone.values(), *unfinished)

    def finished(self) -> set[str]:
        """Return the blocks that all their tables hold."""
        lacking = (
            blocks - self._held[table]
            for table, plans in self._open.items()
            for blocks in plans.values()
        )
        undone = (blocks - self._held[table] for table, blocks in self._undone.items())
        return set[str]().union(*self._held.values()).difference(*lacking, *undone)

    def commits(
        self, wanted: Mapping[str, Collection[str]], cuts: Mapping[str, int]
    ) -> Iterator[tuple[str, str, set[str]]]:
        """Yield table, application and blocks of each commit to make, and count it as made."""
        commits = []
        new = {}
        for table, blocks in wanted.items():
            left = set(blocks) - self._held[table]
            # An interrupted commit is repeated under its own id: it may have left dead letters.
            for application, earlier in self._open[table].items():
                if earlier <= left:
                    commits.append((table, application, earlier))
                    left -= earlier
            if left:
                new[table] = left
        if new:
            digests = sorted(set[str]().union(*new.values()))
            index = {digest: at for at, digest in enumerate(digests)}
            tables = {table: sorted(map(index.__getitem__, new[table])) for table in sorted(new)}
            plan = BagPlan(version=1, blocks=digests, tables=tables, cuts=dict(cuts))
            content = msgspec.json.encode(plan)
            application = _named_after(content)
            while application in self._known:  # a restore has undone an equal plan
                application = _named_after(application.encode())
            put(self._lake.root / FOLDER / f"{application}.json", content, sync=True)
            self._known.add(application)
            commits += [(table, application, blocks) for table, blocks in new.items()]
        for table, application, blocks in commits:
            self._taken[table].add(application)
            yield table, application, blocks
            self._held[table] |= blocks
            self._checked[table] |= blocks


def _named_after(content: bytes) -> str:
    return f"bag-{hashlib.sha256(content).hexdigest()[:32]}"
