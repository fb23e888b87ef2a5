"""Records a discovery core's events in a trace, both on sockets and in the simulator.

Indications and messages are recorded as they are applied. On sockets, a participant's timeline is
identified by its id, so events are buffered until it has joined.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.messaging.discovery.core.commands import Ended, Gone, Joined, Learnt
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.messages import Addressed
from orderwire.messaging.discovery.core.settings import DiscoverySettings
from orderwire.trace.discovery_events import LEFT, REPLACED, SILENT, DiscoveryTimeline
from orderwire.trace.events import NO_ORDER, DiscoveryRun, RunSettings

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink
    from orderwire.trace.writer import Tracer

DISCOVERY_RUN = "discovery"
"""Discovery is traced as the run `RUN/discovery`, next to the runs of the ordering domains."""
EPSILON_NS = 100 * NS_PER_MS
"""Assumed clock skew between hosts. It can be coarse, because the audited bounds are seconds."""
EARLY_EVENTS_MAX = 100_000
"""Limit on events buffered before there is a timeline. Further messages are not recorded."""
MARGIN_NS = 2 * NS_PER_S

_Write: TypeAlias = Callable[[DiscoveryTimeline, int], None]
"""Writes one event, given how far the run's time is ahead of the core's."""


def discovery_run(
    settings: DiscoverySettings, *, timer_slack_ns: int = 0, protocol: str = "fdp"
) -> DiscoveryRun:
    """Return the time bounds that a domain with these settings guarantees, in nanoseconds.

    All members remove a crashed one within T_fail plus the interval between expiry checks, plus a
    margin for messages in flight and late timers.
    """
    margin_ns = MARGIN_NS + timer_slack_ns
    return DiscoveryRun(
        protocol=protocol,
        fail_ns=settings.fail_ns,
        settle_ns=settings.fail_ns + settings.fail_ns // 4 + margin_ns,
        margin_ns=margin_ns,
    )


class DiscoveryRecorder:
    """Records one core from start to exit. `now` is always on the core's clock."""

    def __init__(self, core: FdpNode, now: int) -> None:
        self._core = core
        self.began = now
        self._line: DiscoveryTimeline | None = None
        self._ahead_ns = 0
        self._early: list[_Write] = []
        self._version = 0
        """The last recorded version of the core's own MAP."""
        self._write(lambda line, ahead: line.boot(now + ahead))

    def again(self, line: DiscoveryTimeline, now: int) -> None:
        """Continue in a new timeline after the core has lost its id, and repeat its known peers.

        The old timeline ends with a `gone` event. The caller must still record the new id.
        """
        self._write(lambda before, ahead: before.gone(now + ahead))
        self._line = line
        self._write(lambda _, ahead: line.boot(now + ahead))
        for entry in self._core.live().values():
            assert entry.map is not None
            self.learnt(now, entry.id, entry.inc, entry.map.ver)

    def write_to(self, line: DiscoveryTimeline, *, ahead_ns: int = 0) -> None:
        """Write buffered and future events to a timeline that already has its START event.

        `ahead_ns` is how far the run's time is ahead of the core's.
        """
        self._line, self._ahead_ns = line, ahead_ns
        early, self._early = self._early, []
        for write in early:
            write(line, ahead_ns)

    def posted(self, now: int, message: object, size_bytes: int) -> None:
        """Record a sent message."""
        peer = message.to if isinstance(message, Addressed) else None
        name, hop = type(message).__name__, getattr(message, "hop", 0)
        self._write_message(
            lambda line, ahead: line.post(now + ahead, name, size_bytes, hop=hop, peer_id=peer)
        )

    def heard(self, now: int, message: object, size_bytes: int) -> None:
        """Record a received message."""
        peer = message.frm if isinstance(message, Addressed) else None
        name, hop = type(message).__name__, getattr(message, "hop", 0)
        self._write_message(
            lambda line, ahead: line.hear(now + ahead, name, size_bytes, hop=hop, peer_id=peer)
        )

    def changed(self, now: int) -> None:
        """Record the core's MAP version if it has increased, as after a `Change` command."""
        version = self._core.own.map.ver
        if self._core.id is not None and version > self._version:
            self._version = version
            self._write(lambda line, ahead: line.update(now + ahead, version=version))

    def leaving(self, now: int) -> None:
        """Record that an `End` command is about to be submitted."""
        self._write(lambda line, ahead: line.leave(now + ahead))

    def told(self, now: int, indication: object) -> None:
        """Record an indication of the core."""
        if isinstance(indication, Joined):
            self._adopted(now, indication)
        elif isinstance(indication, Learnt):
            self.learnt(now, indication.id, indication.inc, indication.ver)
        elif isinstance(indication, Ended):
            self._ended(now, indication)
        elif isinstance(indication, Gone):
            self._write(lambda line, ahead: line.gone(now + ahead))

    def _adopted(self, now: int, joined: Joined) -> None:
        version = self._version = self._core.own.map.ver
        self._write(
            lambda line, ahead: line.adopt(
                now + ahead, peer_id=joined.id, incarnation=joined.inc, version=version
            )
        )

    def learnt(self, now: int, identity: int, inc: int, version: int) -> None:
        """Record that the core has received this version of a participant's MAP."""
        age_ns = self._age_ns(now, identity, inc)
        self._write(
            lambda line, ahead: line.learn(
                now + ahead, peer_id=identity, incarnation=inc, version=version, age_ns=age_ns
            )
        )

    def _ended(self, now: int, ended: Ended) -> None:
        reason = LEFT if ended.left else REPLACED if self._replaced(ended) else SILENT
        age_ns = self._age_ns(now, ended.id, ended.inc)
        self._write(
            lambda line, ahead: line.expire(
                now + ahead,
                peer_id=ended.id,
                incarnation=ended.inc,
                reason=reason,
                age_ns=age_ns,
            )
        )

    def _replaced(self, ended: Ended) -> bool:
        """Whether another incarnation has taken over the ended one's id or address."""
        roster = self._core.roster
        entry, contact = roster.entries.get(ended.id), roster.contacts.get(ended.id)
        if entry is None or entry.inc != ended.inc:
            return True
        return contact is not None or roster.holder(entry.addr) not in (None, ended.id)

    def _age_ns(self, now: int, identity: int, inc: int) -> int:
        """Return how old the newest evidence of this incarnation is; 0 when it is forgotten."""
        entry = self._core.roster.entries.get(identity)
        return 0 if entry is None or entry.inc != inc else max(0, now - entry.fresh)

    def _write_message(self, write: _Write) -> None:
        if self._line is not None or len(self._early) < EARLY_EVENTS_MAX:
            self._write(write)

    def _write(self, write: _Write) -> None:
        if self._line is None:
            self._early.append(write)
        else:
            write(self._line, self._ahead_ns)


class DiscoveryJournal:
    """One participant's timelines in the run `RUN/discovery`: one for each id that it has."""

    def __init__(
        self,
        run: str,
        sink: "Sink",
        settings: RunSettings,
        ahead_ns: int,
        recorder: DiscoveryRecorder,
    ) -> None:
        self._run_id = f"{run}/{DISCOVERY_RUN}"
        self._sink = sink
        self._settings = settings
        self._ahead_ns = ahead_ns
        self._recorder = recorder
        self._tracer: Tracer | None = None

    def begin(self, identity: int, now: int) -> None:
        """Open the timeline of the participant with this id; `now` is the core's time."""
        from orderwire.trace.writer import Tracer  # slow to import

        before = self._tracer
        start_ns = now + self._ahead_ns
        tracer = self._tracer = Tracer(self._run_id, identity, self._sink, self._settings, start_ns)
        line = DiscoveryTimeline.on(tracer)
        if before is None:
            self._recorder.write_to(line, ahead_ns=self._ahead_ns)
        else:
            self._recorder.again(line, now)
            before.close(start_ns)

    def gone(self, now: int, process: int) -> None:
        """Record that the participant with this id was killed."""
        assert self._tracer is not None
        DiscoveryTimeline.on(self._tracer).gone(now + self._ahead_ns, process=process)

    def flush(self) -> None:
        """Write buffered events to the sink. Raises TraceError, OSError."""
        if self._tracer is not None:
            self._tracer.flush()

    def close(self, now: int) -> None:
        """End the timeline.  Raises TraceError, OSError."""
        if self._tracer is not None:
            self._tracer.close(now + self._ahead_ns)


def run_settings(
    settings: DiscoverySettings, *, members: int, one_machine: bool, timer_slack_ns: int
) -> RunSettings:
    """Return the trace settings for a domain whose id space has the size `members`."""
    return RunSettings(
        algorithm=NO_ORDER,
        members=members,
        epsilon_ns=0 if one_machine else EPSILON_NS,
        clock="shared" if one_machine else "local",
        discovery=discovery_run(settings, timer_slack_ns=timer_slack_ns),
        open=True,
    )
