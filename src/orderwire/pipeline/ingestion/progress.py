"""What a running ingest reports."""

from collections import Counter

import msgspec

from orderwire.pipeline.journal.state import Skipped


class IngestTotals:
    """What the commits of a run have added and skipped. `Progress` documents the fields."""

    def __init__(self) -> None:
        self.rows: Counter[str] = Counter()
        self.strays: Counter[str] = Counter()
        self.untimed: Counter[str] = Counter()
        self.skipped: list[Skipped] = []
        self.batches = 0
        self.expired: Counter[str] = Counter()


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an ingest after a batch, a poll or a failed attempt to connect."""

    rows: dict[str, int]
    """Rows added in this run, by table, including dead-letter tables."""
    skipped: tuple[Skipped, ...]
    """The records that this run has left out on request."""
    batches: int
    """Batches committed in this run."""
    lag_records: int
    """Offsets that the last poll found and that are not committed yet."""
    caught_up_at: float
    """The `time.time()` of the last poll whose records are all committed, or else of the start."""
    outage: str
    """Why the ingest is waiting for the brokers or the object store; empty if it is not."""
    strays: dict[str, int] = {}
    """Values that this run has stored beside their field's column, by table."""
    untimed: dict[str, int] = {}
    """Rows of this run whose time fields were missing or implausible, by table."""
    expired: dict[str, int] = {}
    """Rows that `Maintenance.keep_days` has removed in this run, by table."""
    suspended: dict[str, str] = {}
    """Why some of a fleet's tables get no rows at present, by table. The others continue."""
