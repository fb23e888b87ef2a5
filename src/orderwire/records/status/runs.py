"""What status records show about a run, and about a source across its runs."""

from collections.abc import Iterable, Mapping
from itertools import product, starmap
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.records.bridged import (
    is_unmarked_lower_bound,
    records_on_board,
    records_unnumbered,
)
from orderwire.records.enrolled import owner_of
from orderwire.records.status.assumptions import TRUSTED_SESSION, UNREPORTED
from orderwire.records.status.records import (
    AWAY,
    DISCONNECTED,
    MARKED,
    SERVER_QUEUE,
    SESSION_LOST,
    Drop,
    KeptInterval,
    Page,
    RingStatus,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    WindowStatus,
    WriterPresence,
)

MISSED_HEARTBEATS = 2
"""A run is offline once its last heartbeat is older than this many intervals."""
REPLACED_RUNS_KEPT = 2
"""A source's latest replaced runs are not yet `past`, because they may only have been offline."""
BOOT_MS = 300_000
"""If a bridge starts later after a boot, publishers may have come and gone without a trace."""
SHUTDOWN_MAX_MS = 4 * 86_400_000
"""A shutdown excuses a long weekend. Nothing shows whether the machine boots without its bridge."""
SHUTDOWN = "shutdown"
"""The excuse of the first `SHUTDOWN_MAX_MS` after a shutdown."""
LONG_SHUTDOWN = "long_shutdown"
"""The reason of the time after that excuse has expired."""
_CLOCK_STEP_MS = 60_000
_DELAYED_MS = 10_000
_ANONYMOUS = RunIdentity("")
_SERVER_LOSSES = (SERVER_QUEUE, SESSION_LOST, "lost")
"""Drops with these reasons disprove the trust in an MQTT server for their time."""


class Run(msgspec.Struct):
    """The latest records of one run."""

    heartbeat: RunHeartbeat
    logged_ms: int
    """When the heartbeat was appended, by the brokers' clock."""
    offset: int
    pages: dict[int, Page] = {}
    confirmed_ns: int | None = None
    """The end of the time covered by the last heartbeat whose pages had all arrived."""
    rate: float = 0.0
    """Samples per second between the last two heartbeats that were read."""

    @property
    def id(self) -> int:
        """The run's random id."""
        return self.heartbeat.run

    @property
    def identity(self) -> RunIdentity:
        """The run's identity, whose fields are empty while page 0 is missing."""
        page = self.pages.get(0)
        return _ANONYMOUS if page is None or page.identity is None else page.identity

    @property
    def is_whole(self) -> bool:
        """Whether no page of the heartbeat is missing or outdated."""
        serial = self.heartbeat.serial
        serials = sum([min(page.serial, serial) for page in self.pages.values()])
        return serials >= self.heartbeat.page_serials

    @property
    def covered_ns(self) -> int:
        """From its start until this time, every sample is announced or reported as dropped."""
        started_ns = self.heartbeat.started_ns
        return started_ns if self.confirmed_ns is None else max(started_ns, self.confirmed_ns)

    def confirm(self) -> None:
        """Advance `covered_ns` after a record has been added."""
        if self.is_whole:
            stored_ns = self.heartbeat.time_ns - self.heartbeat.unstored_ms * NS_PER_MS
            self.confirmed_ns = _clamped(stored_ns)

    def merged(self, other: "Run") -> "Run":
        """Combine two readings of one run. Either may have only the pages that had changed."""
        pages = other.pages | {
            number: page
            for number, page in self.pages.items()
            if number not in other.pages or page.serial >= other.pages[number].serial
        }
        is_outdated = self.heartbeat.serial < other.heartbeat.serial
        earlier, later = (self, other) if is_outdated else (other, self)
        run = replace(later, pages=pages)
        if run.confirmed_ns is None:
            run.confirmed_ns = earlier.confirmed_ns
        if pages != later.pages:
            run.confirm()
        return run

    def is_online(self, now_ms: int) -> bool:
        """Return whether the run's heartbeats still arrive, at this time of the brokers' clock."""
        deadline_ms = self.logged_ms + MISSED_HEARTBEATS * self.heartbeat.interval_ms
        return self.heartbeat.state == "running" and now_ms <= deadline_ms

    @property
    def has_shut_down(self) -> bool:
        """Whether the run has stopped in order, together with its machine and its publishers."""
        if self.heartbeat.state != "stopped" or not records_on_board(self.identity.kind):
            return False
        return self.heartbeat.continuity.at_shutdown is True

    def is_switched_off(self, now_ms: int) -> bool:
        """Return whether a shutdown still excuses the run, at this time of the brokers' clock."""
        return self.has_shut_down and now_ms <= self.logged_ms + SHUTDOWN_MAX_MS

    @property
    def started_ms(self) -> int:
        """The latest time of the brokers' clock at which the run can have started."""
        return self.logged_ms - (self.heartbeat.time_ns - self.heartbeat.started_ns) // NS_PER_MS

    @property
    def is_enrolled(self) -> bool:
        """Whether the run writes to a Kafka topic that is reserved for an enrolled source."""
        kafka_topics = {self.identity.kafka_topic, *(each.kafka_topic for each in self.streams())}
        return any(map(owner_of, kafka_topics))

    def may_be_renamed_at(self, started_ms: int) -> bool:
        """Return whether a run that started then, under another name, can be its successor.

        A copy of its spool makes the same claim, so it must have stopped before. An enrolled
        source ends only when the operator retires it.
        """
        if self.heartbeat.state != "stopped" or not self.is_whole or self.is_enrolled:
            return False
        stopped_ms = self.heartbeat.time_ns // NS_PER_MS - _clock_offset_ms(self)
        return min(stopped_ms, self.logged_ms) <= started_ms

    def streams(self) -> list[StreamStatus]:
        """Return the run's own and inherited streams, as it has reported them."""
        return [stream for page in self.pages.values() for stream in page.streams]

    @property
    def ring(self) -> RingStatus | None:
        """The ring of the run's kept topics, if it has one."""
        return self.pages[0].ring if 0 in self.pages else None

    def kept(self) -> list[KeptInterval]:
        """Return the intervals that the run's ring has or has overwritten.

        They include the samples of earlier runs.
        """
        return [interval for page in self.pages.values() for interval in page.kept]

    def windows(self) -> list[WindowStatus]:
        """Return the run's unfinished windows and the latest finished ones."""
        return [window for page in self.pages.values() for window in page.windows]

    def writers(self) -> list[WriterPresence]:
        """Return when the run's latched writers were present. Release 0.7.0 lists none."""
        return [period for page in self.pages.values() for period in page.writers]

    @property
    def assumptions(self) -> tuple[str, ...]:
        """The names of the assumptions that the run relies on without evidence."""
        if not records_unnumbered(self.identity.kind):
            return ()
        return self.pages[0].assumptions or (UNREPORTED,)

    @property
    def trusts_stop(self) -> bool:
        """Whether the stop before this run is harmless.

        That requires the operator's word, and that no reported loss contradicts it.
        """
        if not (self.heartbeat.continuity.missed_nothing and TRUSTED_SESSION in self.assumptions):
            return False
        return all(loss.start_ns > self.heartbeat.started_ns for loss in self._server_losses())

    def trusted_outages(self) -> list[Drop]:
        """Return the ended disconnections that are harmless in the sense of `trusts_stop`."""
        if TRUSTED_SESSION not in self.assumptions:
            return []
        losses = self._server_losses()
        return [
            drop
            for drop in self._reported_drops()
            if drop.reason == AWAY and not drop.ongoing
            if not any(it.start_ns <= drop.end_ns and drop.start_ns <= it.end_ns for it in losses)
        ]

    def _server_losses(self) -> list[Drop]:
        return [drop for drop in self._reported_drops() if drop.reason in _SERVER_LOSSES]

    def drops(self) -> list[Drop]:
        """Return the run's drops by start time, except `trusted_outages` and `marked`.

        No sample is in two of them.
        """
        trusted = set(self.trusted_outages())
        return [
            replace(drop, reason=DISCONNECTED) if drop.reason == AWAY else drop
            for drop in self._reported_drops()
            if drop not in trusted and drop.reason not in MARKED
        ]

    def marked(self) -> list[Drop]:
        """Return the intervals with samples that are stored, but late or possibly repeated."""
        return [drop for drop in self._reported_drops() if drop.reason in MARKED]

    def _reported_drops(self) -> list[Drop]:
        listed = _with_ends([drop for page in self.pages.values() for drop in page.drops])
        listed.sort(key=lambda drop: (drop.before, -(drop.count or 0)))
        counted: dict[tuple[str, str, int], int] = {}
        drops = []
        for drop in listed:
            if drop.count is None:
                end_ns = self.heartbeat.time_ns if drop.ongoing else drop.end_ns
                drops.append(replace(drop, end_ns=max(drop.end_ns, end_ns)))
                continue
            # An outdated page may still have an entry that was merged into another.
            key = (drop.topic, drop.reason, drop.stream)
            total = drop.before + drop.count
            before = max(drop.before, counted.get(key, 0))
            if total > before:
                counted[key] = total
                drops.append(replace(drop, before=before, count=total - before))
        return sorted(drops, key=lambda drop: drop.start_ns)

    def undercounts(self, drop: Drop) -> bool:
        """Return whether a count is a lower bound."""
        return drop.is_lower_bound or is_unmarked_lower_bound(self.identity.kind, drop.reason)


def _with_ends(drops: list[Drop]) -> list[Drop]:
    """Join each disconnection that is marked as ongoing with the entry that continues it.

    After a lost MQTT session, releases up to 0.7.0 record the reconnection in a second entry, and
    leave the first one open.
    """
    outages = [each for each in drops if each.reason == DISCONNECTED and not each.topic]
    if not any(each.ongoing for each in outages):
        return drops
    joined: list[Drop] = []
    for drop in sorted(outages, key=lambda each: (each.start_ns, each.end_ns)):
        if joined and joined[-1].ongoing and drop.start_ns <= joined[-1].end_ns < drop.end_ns:
            joined[-1] = replace(drop, start_ns=joined[-1].start_ns)
        else:
            joined.append(drop)
    return joined + [each for each in drops if each.reason != DISCONNECTED or each.topic]


class Uncovered(NamedTuple):
    """An interval that no status covers, after a run. It concerns that run's topics."""

    run: Run
    start_ns: int
    end_ns: int | None
    """`None` while the run has no successor."""
    reason: str
    """`killed`, `stopped`, `long_shutdown`, `status_missing`, or `running` since a heartbeat."""
    excuse: str | None = None
    """Why it is no failure: `shutdown`, `retired` or `TRUSTED_SESSION`."""


class StatusSource:
    """The runs with one name. Several can be concurrent, such as two bridges with one prefix."""

    def __init__(
        self,
        name: str,
        is_stable: bool,
        runs: Iterable[Run],
        retired_ms: int | None = None,
        renamed: Mapping[int, Run] | None = None,
    ) -> None:
        """Order a source's runs, and find their successors.

        `retired_ms` is on the brokers' clock. `renamed` is the result of `renamings`.
        """
        self._retired_ms = retired_ms
        self.name = name
        self.is_stable = is_stable
        """Whether it has its own Kafka topic. Otherwise ACLs do not protect its name."""
        self.runs = sorted(runs, key=lambda run: (_sent_ms(run), run.offset))
        """In the order of their last heartbeats by the brokers' clock, whatever their own shows."""
        self.successors = _successors(self.runs)
        """By run id, the run that has replaced it."""
        self._renamed = {
            run.id: renamed[run.id]
            for run in self.current
            if renamed and run.id in renamed and run.may_be_renamed_at(renamed[run.id].started_ms)
        }

    @property
    def current(self) -> list[Run]:
        """The runs without a successor, of which there is at least one."""
        return [run for run in self.runs if run.id not in self.successors]

    @property
    def past(self) -> list[Run]:
        """The runs that a long-running reader need not hold. Few of them ever report again."""
        return [run for run in self.runs if run.id in self.successors][:-REPLACED_RUNS_KEPT]

    @property
    def has_ended(self) -> bool:
        """Whether the source was retired or renamed, and has not reported since."""
        return all(self._is_retired(run) or run.id in self._renamed for run in self.current)

    def _is_retired(self, run: Run) -> bool:
        """Return whether a run was the last one before the source was retired."""
        if self._retired_ms is None or run.logged_ms > self._retired_ms:
            return False
        successor = self.successors.get(run.id)
        return successor is None or successor.started_ms > self._retired_ms

    def streams(self) -> dict[int, StreamStatus]:
        """Return each stream's state across all runs, by id.

        The samples after `acknowledged`, up to `held`, may still be uploaded. Every other sample
        up to `last` was in the log before the status records were, or is lost.
        """
        streams: dict[int, StreamStatus] = {}
        for run in self.runs:
            successor = self.successors.get(run.id)
            is_replaced = successor is not None and (
                successor.confirmed_ns is not None or successor.id in self.successors
            )
            is_replaced |= successor is None and self._is_retired(run)
            for reported in run.streams():
                stream = reported
                if (earlier := streams.get(stream.id)) is not None:
                    stream = replace(
                        stream,
                        last=max(earlier.last, stream.last),
                        first_ns=min(earlier.first_ns, stream.first_ns),
                        last_ns=max(earlier.last_ns, stream.last_ns),
                    )
                if is_replaced:  # the successor lists the stream again if it holds any of it
                    stream = replace(stream, held=stream.acknowledged)
                streams[stream.id] = stream
        return streams

    def uncovered(self, now_ms: int = 0) -> list[Uncovered]:
        """Return the intervals after the source's runs that no status covers.

        A stopped application has none: it has no input.

        `now_ms`, on the brokers' clock, decides whether the last shutdown's excuse has expired.
        """
        intervals = []
        for run in self.runs:
            successor = self.successors.get(run.id) or self._renamed.get(run.id)
            is_replaced = successor is not None
            while run.identity.kind and successor is not None and not successor.identity.kind:
                successor = self.successors.get(successor.id)  # it has only uploaded the spool
            reason: str = run.heartbeat.state
            if reason == "running" and is_replaced:
                reason = "killed"
            elif reason == "stopped" and not run.is_whole:
                reason = "status_missing"
            elif reason == "stopped" and not run.identity.kind:
                continue
            if self._is_retired(run):
                intervals.append(self._until_retirement(run, reason))
            elif successor is None:
                intervals += _after(run, reason, now_ms)
            else:
                intervals += _between(run, successor, reason)
        return intervals

    def _until_retirement(self, run: Run, reason: str) -> Uncovered:
        assert self._retired_ms is not None
        retired_ns = _clamped((self._retired_ms + _clock_offset_ms(run)) * NS_PER_MS)
        excuse = "retired" if reason == "stopped" else None
        return Uncovered(run, run.covered_ns, max(run.covered_ns, retired_ns), reason, excuse)


def renamings(runs: Iterable[Run]) -> dict[int, Run]:
    """Map the last run under each former name to the earliest of `runs` that claims it."""
    claiming = (run for run in runs if run.heartbeat.continuity.renamed_from)
    continuing = [run for run in claiming if not run.is_enrolled]
    continuing.sort(key=lambda run: run.logged_ms, reverse=True)
    return {former: run for run in continuing for former in run.heartbeat.continuity.renamed_from}


def _after(run: Run, reason: str, now_ms: int) -> list[Uncovered]:
    """Describe the time after a run that has no successor."""
    whole = Uncovered(run, run.covered_ns, end_ns=None, reason=reason)
    if reason != "stopped" or not run.has_shut_down:
        return [whole]
    if run.is_switched_off(now_ms):
        return [whole._replace(excuse=SHUTDOWN)]
    return _shutdown(whole)


def _shutdown(off: Uncovered) -> list[Uncovered]:
    """Excuse the first `SHUTDOWN_MAX_MS` of an interval."""
    expiry_ns = _clamped(off.start_ns + SHUTDOWN_MAX_MS * NS_PER_MS)
    if off.end_ns is not None and off.end_ns <= expiry_ns:
        return [off._replace(excuse=SHUTDOWN)]
    return [
        off._replace(end_ns=expiry_ns, excuse=SHUTDOWN),
        off._replace(start_ns=expiry_ns, reason=LONG_SHUTDOWN),
    ]


def _between(run: Run, successor: Run, reason: str) -> list[Uncovered]:
    """Describe the downtime between two runs. It is unknown unless both runs show otherwise."""
    start_ns, end_ns = _downtime(run, successor)
    whole = Uncovered(run, start_ns, end_ns, reason)
    continuity = successor.heartbeat.continuity
    if reason != "stopped" or continuity.previous != run.id:
        return [whole]
    if successor.trusts_stop:
        return [whole._replace(excuse=TRUSTED_SESSION)]
    # An MQTT bridge of release 0.6.0 claims this for any short backlog, which proves nothing.
    if continuity.missed_nothing and not records_unnumbered(successor.identity.kind):
        return []
    if not records_on_board(run.identity.kind):
        return [whole]
    # In a container, the boot is all that shows a shutdown.
    if continuity.since_boot_ms is None or run.heartbeat.continuity.at_shutdown is False:
        return [whole]
    if continuity.missed_nothing_since_boot and continuity.since_boot_ms <= BOOT_MS:
        return _shutdown(whole)
    booted_ns = max(start_ns, end_ns - continuity.since_boot_ms * NS_PER_MS)
    return [*_shutdown(whole._replace(end_ns=booted_ns)), whole._replace(start_ns=booted_ns)]


def _downtime(run: Run, successor: Run) -> tuple[int, int]:
    """Return the start and the end of the time between two runs.

    If the clock was set between the runs, the brokers' clock dates the interval.
    """
    start_ns = run.covered_ns
    end_ns = successor.heartbeat.started_ns
    before_ms = _clock_offset_ms(run)
    after_ms = _clock_offset_ms(successor)
    if abs(before_ms - after_ms) > _CLOCK_STEP_MS:
        start_ns = _clamped(start_ns - before_ms * NS_PER_MS)
        end_ns = _clamped(end_ns - after_ms * NS_PER_MS)
    return min(start_ns, end_ns), max(start_ns, end_ns)


def _clamped(time_ns: int) -> int:
    """Keep a time within 64 bits, so that it can be stored and shown whatever a run claims."""
    return min(max(time_ns, -(2**63)), 2**63 - 1)


def _clock_offset_ms(run: Run) -> int:
    """Return how far a run's clock is ahead of the brokers' clock.

    Without a measurement, the append time shows only a clock that is ahead.
    """
    heartbeat = run.heartbeat
    if heartbeat.clock_offset_ms is not None:
        return heartbeat.clock_offset_ms
    return max(0, heartbeat.time_ns // NS_PER_MS - run.logged_ms) if run.logged_ms > 0 else 0


def _sent_ms(run: Run) -> int:
    """Return when a run sent its last heartbeat, by the brokers' clock.

    After an outage, the kernel may deliver a killed process's last heartbeat minutes late.
    """
    heartbeat = run.heartbeat
    if heartbeat.state != "running" or heartbeat.clock_offset_ms is None:
        return run.logged_ms
    sent_ms = heartbeat.time_ns // NS_PER_MS - heartbeat.clock_offset_ms
    return sent_ms if sent_ms + _DELAYED_MS < run.logged_ms else run.logged_ms


def _successors(runs: list[Run]) -> dict[int, Run]:
    successors = {}
    following: dict[RunIdentity, Run] = {}  # the nearest is last
    for run in reversed(runs):
        for later in reversed(following.values()):
            if _replaces(later, run):
                successors[run.id] = later
                break
        following.pop(run.identity, None)
        following[run.identity] = run
    return successors


def _replaces(later: Run, earlier: Run) -> bool:
    """Whether `later` is a successor of `earlier`.

    A successor has the run's spool or its topics. Other hosts may use the same spool path.
    """
    new = later.identity
    old = earlier.identity
    has_spool = old.spool != 0 and new.spool == old.spool and new.kind in (old.kind, "")
    if has_spool and new.participant == old.participant and earlier.heartbeat.state != "running":
        return True  # even if no clock shows that
    if not _starts_after(later, earlier):
        return False
    pairs = product(new.patterns, old.patterns)
    has_topics = new.patterns == old.patterns or any(starmap(overlap, pairs))
    return has_spool or (new.kind == old.kind and has_topics)


def _starts_after(later: Run, earlier: Run) -> bool:
    """Whether `later` started after the last heartbeat of `earlier`.

    Each run's clock may be wrong, so the brokers' clock decides if the two disagree.
    """
    if later.heartbeat.started_ns >= earlier.heartbeat.time_ns:
        return True
    return later.started_ms > earlier.logged_ms
