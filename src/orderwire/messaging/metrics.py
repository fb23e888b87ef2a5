"""A participant's counters as Prometheus metrics, for `Participant(http=…)`."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import asdict

from orderwire.base import NS_PER_S, OrderwireError
from orderwire.messaging.causal.core.clock_sync import PeerClock
from orderwire.messaging.domains import Domains
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.control_plane import ControlPlane
from orderwire.messaging.samples import Counters
from orderwire.messaging.total.sockets.voting import VotingNode
from orderwire.net.monitoring.families import Family, Labels, MetricSource, by, counter, gauge
from orderwire.records.durability import SpoolStatus
from orderwire.spool.upload.brokers import Brokers

if TYPE_CHECKING:
    from orderwire.net.monitoring.monitor import Monitor


class Measured(Protocol):
    """What metrics read of a participant."""

    name: str
    _brokers: Brokers
    _control: ControlPlane
    _domains: Domains | None

    @property
    def counters(self) -> Counters:
        """Counters summed over all ordering domains."""

    @property
    def clocks(self) -> Mapping[str, PeerClock]:
        """Raises OrderwireError once the participant is closed or has lost its membership."""

    @property
    def spool(self) -> SpoolStatus | None:
        """The state of its spool."""

    def unready(self) -> list[str]:
        """Why samples do not reach the log or the spool."""


def start_monitor(
    address: str, participant: Measured, readers: Iterable[Reader], *, records: bool = False
) -> "Monitor":
    """Start a participant's endpoint.

    An unavailable address raises OSError, unless the participant `records`, or has a log or a
    spool. It is then retried in the background.
    """
    from orderwire.net.monitoring.monitor import Monitor  # needs prometheus-client

    def failure() -> list[str]:
        try:
            _ = participant.clocks
        except OrderwireError as error:
            return [str(error)]
        return []

    def metrics() -> list[Family]:
        clocks = {} if failure() else participant.clocks
        own = participant_families(participant.name, participant.counters, readers, clocks)
        voting = voter_families(participant._control.voting.nodes)
        return own + spool_families(participant.spool) + voting

    def unready() -> list[str]:
        groups = [why for domain in participant._domains or () if (why := domain.unready())]
        return groups if participant.spool is None else groups + participant.unready()

    waits = records or participant.spool is not None or bool(participant._brokers.servers)
    monitor = Monitor(address, lambda: participant._brokers.certificates, waits=waits)
    monitor.attach(MetricSource(metrics, unready, unhealthy=failure))
    return monitor


def spool_families(spool: SpoolStatus | None) -> list[Family]:
    """There are none without a spool."""
    if spool is None:
        return []
    return [
        gauge("spool_samples", "Samples that the log has not acknowledged.", spool.samples),
        gauge("spool_bytes", "Their size on disk.", spool.size_bytes),
        gauge("spool_bytes_max", "Size limit of the spool.", spool.bytes_max),
        counter("spool_refused_samples", "Writes refused for lack of space.", spool.refused),
        counter("spool_lost_samples", "Accepted samples that cannot be uploaded.", spool.lost),
    ]


def voter_families(nodes: Sequence[VotingNode]) -> list[Family]:
    """There are none unless the participant is a voter."""
    if not nodes:
        return []
    views = {node.group: node.view.number for node in nodes}
    foundings = {node.group: node.founding.number if node.founding else 0 for node in nodes}
    majorities = {node.group: node.core.is_served() for node in nodes}
    members: list[tuple[Labels, float]] = []
    hosts: list[tuple[Labels, float]] = []
    for node in nodes:
        admitted = {each.node.name for each in node.view.admissions}
        for name in node.settings.voters:
            labels = {"group": node.group, "voter": name}
            members.append((labels, name in admitted))
            hosts.append((labels, node.view.host is not None and node.view.host.name == name))
    return [
        gauge("group_view", "Number of the newest view that this voter knows.", by("group", views)),
        gauge("group_founding", "Number of its founding, or 0.", by("group", foundings)),
        gauge("group_majority", "1 if it is part of a majority.", by("group", majorities)),
        gauge("group_voter_in_view", "1 for each voter in that view.", members),
        gauge("group_relay_host", "1 for the voter that runs the relay.", hosts),
    ]


def participant_families(
    name: str, counters: Counters, readers: Iterable[Reader], clocks: Mapping[str, PeerClock]
) -> list[Family]:
    """Readers with the same pattern are summed."""
    events = asdict(counters)
    sizes = {kind: events.pop(f"{kind}_bytes") for kind in ("control", "payload")}
    samples: Counter[tuple[str, str]] = Counter()
    pending: Counter[str] = Counter()
    writers: Counter[str] = Counter()
    silent: Counter[str] = Counter()
    missed: Counter[str] = Counter()
    lost: Counter[str] = Counter()
    for reader in readers:
        writers[reader.pattern.text] += len(reader.writers)
        if (status := reader._status) is not None:
            silent[reader.pattern.text] += len(status.silent)
            missed[reader.pattern.text] += status.missed
            lost[reader.pattern.text] += status.writers_lost
        pending[reader.pattern.text] += reader.pending
        for event, count in asdict(reader.counters).items():
            samples[reader.pattern.text, event] += count
    outcomes = [({"pattern": key[0], "event": key[1]}, count) for key, count in samples.items()]
    offsets = {peer: clock.offset_ns / NS_PER_S for peer, clock in clocks.items()}
    return [
        gauge("participant_info", "Name of this participant.", [({"name": name}, 1)]),
        counter("participant_messages", "The fields of Counters.", by("event", events)),
        counter("participant_sent_bytes", "Payload and ordering metadata.", by("kind", sizes)),
        counter("reader_samples", "The fields of ReaderCounters.", outcomes),
        gauge("reader_pending_samples", "Samples in the readers' queues.", by("pattern", pending)),
        gauge("reader_writers", "Matched writers that are alive.", by("pattern", writers)),
        counter("reader_writers_lost", "Writers that were disconnected.", by("pattern", lost)),
        gauge("reader_silent_topics", "Topics past their deadline.", by("pattern", silent)),
        counter("reader_deadlines_missed", "Times a topic fell silent.", by("pattern", missed)),
        gauge("peer_clock_offset_seconds", "Clock of each connected peer.", by("peer", offsets)),
    ]
