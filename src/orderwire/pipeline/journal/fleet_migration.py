"""The position of a fleet's ingest as 0.4.0 stored it, in one file."""

from typing import Literal

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.state import CommitPosition, IngestCommit, Skipped
from orderwire.pipeline.log.anchors import Anchor
from orderwire.pipeline.log.offsets import Offsets, TopicPartition
from orderwire.pipeline.log.topic_probe import RecordDigest

APPLICATION = "fleet"
"""Each table's transaction version for it is the last batch that 0.4.0 committed there."""
FILE = "position.json"


class _Range(msgspec.Struct, frozen=True, array_like=True):
    """The offsets from `start` to `end` belong to the unfinished batch."""

    start: int
    end: int
    last: Anchor | None = None


class FleetLedger(msgspec.Struct, kw_only=True):
    """The content of the file. Version 2 has been taken over, and 0.4.0 refuses it."""

    version: Literal[1, 2]
    per: str
    batch: int = 0
    """The number of the last batch that was planned."""
    topic_ids: dict[str, str] = {}
    positions: dict[str, dict[int, _Range]] = {}
    tables: dict[str, int] = {}
    """The last finished batch in each table."""
    finished: int = 0
    """The last finished batch. Any table may have a later one."""
    skipped: list[Skipped] = []

    def states(self) -> dict[str, IngestCommit]:
        """Return each topic's state before the unfinished batch."""
        return {
            topic: IngestCommit(
                topic=topic,
                topic_id=self.topic_ids.get(topic),
                partitions={number: _position(each) for number, each in ranges.items()},
            )
            for topic, ranges in self.positions.items()
        }

    def unfinished(self) -> Offsets:
        """Return where the unfinished batch ends."""
        return {
            TopicPartition(topic, number): each.end
            for topic, ranges in self.positions.items()
            for number, each in ranges.items()
            if each.start < each.end
        }


def _position(stored: _Range) -> CommitPosition:
    if stored.last is None or stored.start < stored.end:
        return CommitPosition(0, stored.start, stored.start)
    last = RecordDigest(stored.last.offset, stored.last.sha256)
    return CommitPosition(0, stored.start, stored.start, last, stored.last.epoch)


def read_ledger(folder: Location) -> FleetLedger | None:
    """Return the stored ledger, if there is one. Raises LakeError."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=FleetLedger)
    except FileNotFoundError:
        return None
    except UNREADABLE as error:
        raise LakeError(
            f"cannot read {folder / FILE} ({error}); restore it, upgrade Orderwire if a later "
            "release wrote it, or use another lake"
        ) from None


def retire(folder: Location, per: str) -> None:
    """Keep 0.4.0 from continuing at the ledger's offsets."""
    ledger = read_ledger(folder) or FleetLedger(version=2, per=per)
    retired = msgspec.structs.replace(ledger, version=2)
    put(folder / FILE, msgspec.json.encode(retired) + b"\n", sync=True)
