"""Recording that does not depend on a membership.

A participant normally owns its streams, spool, status and record clock, and they end with it. A
`Recorder` owns them instead, and lends them to one participant after another. Its writers belong
to the attached participant, or to an offline domain while there is none. A writer that moves keeps
its stream, its causes and its last values, so the log shows no interruption.

A total order cannot work this way, because its group decides each record's causes.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.messaging.participant import LINGER_S, Participant
from orderwire.messaging.permissions import require_publish
from orderwire.messaging.persistent.offline import OfflineDomain
from orderwire.messaging.persistent.writer import PersistentWriter
from orderwire.messaging.qos import Order
from orderwire.messaging.topics import Topic
from orderwire.messaging.writer import Writer
from orderwire.net.clock import AdjustedClock, GroupClock
from orderwire.records.durability import Persistent, SpoolStatus
from orderwire.spool.status.run import RunStatus
from orderwire.spool.wall_time import WallTime

if TYPE_CHECKING:
    from orderwire.spool.ring.recorder import Ring

LEAVE_S = 0.5
"""How long each step of leaving waits for members that do not respond."""


class Recorder:
    """The part of a participant's interface that a bridge's input uses.

    Attributes:
        participant (Participant | None): The one that delivers the samples live.
        on_move (Callable[[], None]): Called when that has changed. It must call `reopen`.
    """

    def __init__(self, template: Participant, order: Order) -> None:
        """Create a recorder with the name, the permissions and the log of `template`.

        That participant is never opened.
        """
        self.name = template.name
        self.participant: Participant | None = None
        self.on_move: Callable[[], None] = lambda: None
        self._template = template
        self._permit = partial(require_publish, template._identity)
        self._brokers = template._brokers
        self._persistent = template._persistent
        self._group_clock = AdjustedClock(GroupClock())
        self._wall = WallTime(self._group_clock, tuple, trusted=False)
        self._offline = OfflineDomain(order, self.name, self._group_clock)
        self._persistent.use_wall_time(self._wall)
        self._persistent.stores_first = True

    async def open(self) -> None:
        """Take over the spool, if there is one. Raises OSError."""
        template = self._template
        if self._brokers.servers is None and template._discovery is not None:
            self._brokers.servers = template._discovery.address
        if template._spool_settings is not None:
            await self._persistent.open_spool(template._spool_settings, self._live_count)

    async def close(self) -> None:
        """Upload or spool all samples. Raises PersistenceError."""
        self.on_move = lambda: None
        await self._persistent.close(LINGER_S)

    def lend_to(self, participant: Participant) -> None:
        """Make a participant that is not open yet use this log and clock."""
        participant._brokers = self._brokers
        participant._persistent = self._persistent
        participant._wall_time = self._wall
        participant._on_failed = self.detach
        if (settings := participant._discovery) is not None:
            brief = replace(settings.discovery, leave_ns=round(LEAVE_S * NS_PER_S))
            participant._discovery = replace(settings, discovery=brief)

    def attach(self, participant: Participant) -> None:
        """Deliver live through a participant that was passed to `lend_to`.

        It must be open, and have no endpoints yet.
        """
        offline = self._offline
        domain = participant._opened_domains().of(offline.order)
        domain.past = offline.past
        domain.streams = offline.streams
        participant._transfers.sequences = offline.transfers.sequences
        self._persistent.renumber(participant.id)
        self.participant = participant
        self.on_move()

    def detach(self) -> None:
        """Continue without live delivery."""
        if self.participant is not None:
            self.participant = None
            self.on_move()

    def writer(self, topic: Topic) -> Writer:
        """Create a writer that skips slow readers. See `Participant.writer`."""
        topic = replace(topic, slow_member="drop")
        if self.participant is not None:
            return self.participant.writer(topic)
        if "*" not in topic.name:
            self._permit(topic.name)
        domain = self._offline
        if not isinstance(topic.durability, Persistent):
            return Writer(domain, topic)
        me = domain.matching.me
        return self._persistent.writer(domain, topic, me, domain.transfers, self._permit)

    def reopen(self, writers: Sequence[Writer]) -> list[Writer]:
        """Close all writers, and return those that continue them."""
        for writer in writers:
            if isinstance(writer, PersistentWriter):
                self._persistent.carry_over(writer)
            writer.close()
        return [self.writer(each.topic) for each in writers]

    @property
    def members(self) -> tuple[str, ...]:
        """See `Participant.members`."""
        return (self.name,) if self.participant is None else self.participant.members

    def now_ns(self) -> int:
        """See `Participant.now_ns`."""
        return self._group_clock.now()

    @property
    def spool(self) -> SpoolStatus | None:
        """See `Participant.spool`."""
        return self._template.spool

    def spooled_patterns(self) -> set[str]:
        """See `Participant.spooled_patterns`."""
        return self._template.spooled_patterns()

    def ring(self) -> "Ring | None":
        """See `Participant.ring`."""
        return self._template.ring()

    def start_status(self) -> RunStatus:
        """See `Participant.start_status`."""
        return self._template.start_status()

    def unready(self) -> list[str]:
        """See `Participant.unready`."""
        participant = self.participant
        return self._persistent.problems() if participant is None else participant.unready()

    def _live_count(self) -> int:
        return 0 if self.participant is None else self.participant._live_count()
