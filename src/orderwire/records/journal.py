"""Records what a reader has released, so that any sample's token can be computed on demand.

A page has a snapshot of the merge, and the runs of samples that were released after it. A sample
refers to its page, which is freed with the last such sample. A page must never refer to a sample,
because the garbage collector does not track samples.
"""

from collections.abc import Iterable, Mapping
from itertools import islice

import msgspec
from msgspec.structs import replace

from orderwire.records.entries import ReadState
from orderwire.records.merge import Merge
from orderwire.records.sightings import UNLOGGED_MAX
from orderwire.records.tokens import Mark, PartitionStart, ReaderToken, encode_token

PAGE_SAMPLES = 1_024
"""A reader that starts from a token fetches about this many consumed records again."""
RECENT_STREAMS = 256
"""A token omits older streams once all their consumed records precede its offsets."""


class _Run(msgspec.Struct, gc=False):
    stream: int
    first: int
    last: int


class _Log(msgspec.Struct):
    """The facts about the log that all pages of a journal share.

    A live sample may be released before any of them is known.
    """

    pattern: str
    since: int | None
    replays: bool
    logged: Mapping[int, int]
    lost_causes_from: dict[tuple[int, int], dict[int, int]]
    topic_ids: dict[str, str] = {}
    starts: dict[int, PartitionStart] = {}
    """By `ReadState.plain`, in the order in which the partitions were found."""


class _Snapshot(msgspec.Struct, frozen=True):
    partitions: dict[int, PartitionStart] = {}
    partitions_found: int = 0
    """Includes deleted ones."""
    marks: dict[int, Mark] = {}
    is_partial: bool = False
    lost_causes: dict[int, int] = {}


class JournalPage(msgspec.Struct, dict=True, eq=False):
    """A snapshot of a reader's position, and the runs of samples that were released after it.

    It declares no fields, so that printing or serializing a sample omits its contents.
    """

    def begin(self, log: _Log, snapshot: _Snapshot) -> "JournalPage":
        """Initialize the page and return it."""
        self._log = log
        self.snapshot = snapshot
        self.runs: list[_Run] = []
        return self

    def token(self, index: int, sequence: int, stamp: int) -> str:
        """Return the token of a sample in the run with this index. Any thread may call this."""
        log = self._log
        snapshot = self.snapshot
        runs = [*self.runs[:index], replace(self.runs[index], last=sequence)]
        found_later = islice(log.starts.copy().items(), snapshot.partitions_found, None)
        starts = snapshot.partitions | dict(found_later)
        for run in runs:
            if (start := starts.get(run.stream)) is not None:  # plain records
                offset = run.last if start.offset == run.first - 1 else start.offset
                starts[run.stream] = replace(start, offset=offset, plain=run.last)
        marks = _marks_after(snapshot.marks, runs)
        for stream, mark in marks.items():
            if not mark.is_logged and log.logged.get(stream, 0) >= mark.sequence:
                marks[stream] = mark._replace(is_logged=True)
        lost_causes = dict(snapshot.lost_causes)
        for (stream, first), causes in log.lost_causes_from.copy().items():
            if stream in marks and marks[stream].sequence >= first:
                lost_causes |= causes
        partitions = [
            replace(each, topic_id=log.topic_ids.get(each.kafka_topic, ""))
            for each in starts.values()
        ]
        return encode_token(
            ReaderToken(
                pattern=log.pattern,
                since=log.since,
                replays=log.replays,
                stamp=stamp,
                partitions=partitions,
                marks=marks,
                is_partial=snapshot.is_partial,
                lost_causes=lost_causes,
            )
        )


class PendingRun(msgspec.Struct, dict=True, eq=False):
    """Replaces the page in the cursors of samples that are decoded and released together.

    Their release then changes one object instead of each sample. Like a page, it has no fields.
    """

    def release(self, page: JournalPage, index: int) -> None:
        """Take the result of `ReaderJournal.add`."""
        self._page = page
        self._index = index

    def token(self, _index: int, sequence: int, stamp: int) -> str:
        """See `JournalPage.token`."""
        return self._page.token(self._index, sequence, stamp)


class ReaderJournal:
    """The pages of one reader. Every entry that the merge releases must be passed to `add`."""

    def __init__(self, merge: Merge, pattern: str, since: int | None) -> None:
        self._merge = merge
        self._log = _Log(pattern, since, merge.replays, merge.logged, merge.lost_causes_from)
        self.topic_ids = self._log.topic_ids
        """Kafka topic → the id under which it was first read. Filled by the runtime."""
        self.deleted: set[ReadState] = set()
        """Set by the runtime."""
        self.page = JournalPage().begin(self._log, _Snapshot())
        self.space = 0
        """Samples until `turn_page` is due."""
        self._run = _Run(stream=0, first=0, last=0)
        """The last run of `page`, which the next consecutive sample of its stream extends."""
        self._inherited: dict[int, Mark] = {}
        """Stream → what an earlier reader has consumed, until the next snapshot includes it."""
        self._ends: dict[int, dict[ReadState, int]] = {}
        """Stream → offsets that all its consumed records precede."""

    def add_partition(self, kafka_topic: str, number: int, partition: ReadState) -> None:
        """Include a partition before any of its records is released."""
        self._log.starts[partition.plain] = PartitionStart(
            kafka_topic,
            number,
            topic_id="",
            offset=partition.start,
            plain=0,
            first_end=partition.first_end,
            epochs={},
        )
        self.end_page()

    def inherit(self, marks: Mapping[int, Mark]) -> None:
        """Include what an earlier reader has consumed, once the partitions have been added."""
        self._inherited.update(marks)
        ends = {each: each.history for each in self._merge.partitions}
        self._ends.update({stream: ends for stream, mark in marks.items() if mark.is_logged})
        self.end_page()

    def end_page(self) -> None:
        """Request a new snapshot before the next sample."""
        self.space = 0

    def add(self, stream: int, first: int, last: int) -> int:
        """Record consecutive samples, and return the index of their run in `page`.

        A run whose `first` exceeds its `last` skips samples that have no record.
        """
        run = self._run
        runs = self.page.runs
        if run.stream == stream and run.last == first - 1:
            run.last = last
        else:
            self._run = _Run(stream, first, last)
            runs.append(self._run)
        self.space -= last - first + 1
        return len(runs) - 1

    def turn_page(self) -> None:
        """Take a snapshot. All entries that were released so far must have been added."""
        merge = self._merge
        before = self.page.snapshot
        offsets = merge.low_waters()
        marks = _marks_after(self._inherited | before.marks, self.page.runs)
        self._inherited = {}
        self._update_logged(marks)
        obsolete = self._obsolete(marks, offsets)
        for stream in obsolete:
            del marks[stream]
            self._ends.pop(stream, None)
        partitions = {
            each.plain: replace(
                self._log.starts[each.plain],
                offset=offset,
                plain=merge.delivered.get(each.plain, 0),
                epochs=each.epochs.known(),
            )
            for each, offset in offsets.items()
            if each not in self.deleted
        }
        is_partial = before.is_partial or bool(obsolete) or any(each.partial for each in offsets)
        snapshot = _Snapshot(partitions, len(offsets), marks, is_partial, merge.lost_causes())
        self.page = JournalPage().begin(self._log, snapshot)
        self.space = max(PAGE_SAMPLES, len(marks), len(partitions))
        self._run = _Run(stream=0, first=0, last=0)

    def _update_logged(self, marks: dict[int, Mark]) -> None:
        merge = self._merge
        scanned = {each: each.scanned for each in merge.partitions}
        for stream, (sequence, ahead, is_logged) in marks.items():
            if is_logged and not ahead:
                continue
            if merge.has_examined(stream, sequence):
                marks[stream] = Mark(sequence, ahead=0, is_logged=True)
                self._ends[stream] = scanned
            else:
                unseen = max(0, sequence - merge.logged.get(stream, 0))
                marks[stream] = Mark(sequence, min(ahead, unseen), is_logged)

    def _obsolete(self, marks: Mapping[int, Mark], offsets: Mapping[ReadState, int]) -> list[int]:
        """Return the old streams whose samples a successor cannot fetch again."""
        passed = []
        unlogged = []
        for stream in list(marks)[:-RECENT_STREAMS]:
            if not marks[stream].is_logged:
                unlogged.append(stream)
            elif all(offsets[each] >= end for each, end in self._ends[stream].items()):
                passed.append(stream)
        return passed + unlogged[:-UNLOGGED_MAX]


def _marks_after(before: Mapping[int, Mark], runs: Iterable[_Run]) -> dict[int, Mark]:
    newest: dict[int, tuple[int, int]] = {}
    for run in runs:
        if (stream := run.stream) > 0:
            sequence, ahead = newest.pop(stream, before.get(stream, (0, 0))[:2])
            if run.last > sequence:
                earlier = ahead if run.first == sequence + 1 else 0
                sequence = run.last
                ahead = earlier + run.last - run.first + 1
            newest[stream] = sequence, ahead
    marks = dict(before)
    for stream, (sequence, ahead) in newest.items():
        marks.pop(stream, None)
        marks[stream] = Mark(sequence, ahead, is_logged=False)
    return marks
