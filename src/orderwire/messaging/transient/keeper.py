"""Keeps an outlet's history and sends it to each newly matched `TransientLocal` reader."""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base import ProcessId
from orderwire.messaging.control import TRANSIENT_LOCAL
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.transient.history import HistorySnapshot, TransientHistory
from orderwire.messaging.transient.transfers import Transfers

FORMER_MAX = 16
"""Ended histories that a writer keeps for their last values. Beyond that, the oldest is evicted."""


class EndedHistory(NamedTuple):
    """What a writer passes on when it continues with a new history."""

    histories: list[HistorySnapshot]
    evicted: int
    """The writer's `evicted` count so far."""


class HistoryKeeper:
    """Shared by the writers of one outlet."""

    def __init__(
        self, domain: TopicDomain, outlet: Outlet, history: TransientHistory, transfers: Transfers
    ) -> None:
        self.history = domain.histories[history.id] = history
        self._domain = domain
        self._outlet = outlet
        self._transfers = transfers
        self.ranks = transfers.sequences
        """The values of `Kept.rank`."""
        self._served: set[tuple[ProcessId, int]] = set()
        """The member and token of each reader that has been offered the history."""
        self._absent: set[tuple[ProcessId, int]] = set()
        """Served readers whose member is unreachable."""
        self._early = self._readers()
        """Readers that existed before the outlet and have not been served."""
        self._adopters = set() if history.end else domain.matching.adopters(outlet.name)
        """Members that are sent every sample live, although their readers become known later.

        That happens before they confirm the topic. Any later reader needs the history.
        """
        self.is_carried_over = False
        """Whether another writer continues the history."""
        self._former: list[HistorySnapshot] = []
        """The histories of the writer's earlier memberships of a group, the oldest first."""
        self._former_evicted = 0
        self._announcing = False
        """Whether an announcement of the history's end is scheduled."""
        transfers.repairers[history.id] = self._repair
        outlet.on_change = self._serve
        self._serve()
        transfers.start()

    @property
    def evicted(self) -> int:
        """See `Writer.evicted`."""
        self._retained()
        return self._former_evicted + self.history.evicted

    def ended(self) -> EndedHistory:
        """Return what a writer that continues with a new history passes to its `inherit`."""
        own = self._described(self.history.snapshot(self._domain.clock.now()))
        histories = self._retained()
        return EndedHistory([*histories, own] if own.samples else histories, self.evicted)

    def inherit(self, ended: EndedHistory) -> None:
        """Also serve these histories' samples, until newer ones replace them."""
        self._former, self._former_evicted = ended
        self._evict_former(keep=FORMER_MAX)

    def _retained(self) -> list[HistorySnapshot]:
        """Return the former histories, without the samples that are replaced or evicted."""
        self._remove_replaced()
        if self.history.evicted:  # an older value must not stand in for an evicted one
            self._evict_former(keep=0)
        return self._former

    def _evict_former(self, keep: int) -> None:
        while len(self._former) > keep:
            self._former_evicted += len(self._former.pop(0).samples)

    def _remove_replaced(self) -> None:
        """Remove the former samples that are no longer the latest of their keys."""
        if self._former:
            newer = self.history.snapshot(self._domain.clock.now()).samples
            counts = Counter(each.envelope.key for each in newer)
            former, self._former = self._former, []
            for snapshot in reversed(former):
                samples = []
                for kept in reversed(snapshot.samples):
                    counts[kept.envelope.key] += 1
                    if counts[kept.envelope.key] <= self.history.depth:
                        samples.append(kept)
                if samples:
                    self._former.insert(0, replace(snapshot, samples=samples[::-1]))

    def _watch(self) -> None:
        """Announce the next write to the readers. Total order loses no samples."""
        if self._served and not self._announcing and not self._domain.tells_changes:
            self.history.on_next_add = self._announce_soon

    def _announce_soon(self) -> None:
        self._announcing = True
        self._transfers.announce_soon(self._announcement)

    def _announcement(self) -> tuple[int, int, Iterable[tuple[ProcessId, int]]]:
        self._announcing = False
        self._watch()
        return self.history.id, self.history.end, self._served

    def _repair(self, member: ProcessId, token: int, ranges: Sequence[tuple[int, int]]) -> None:
        if (member, token) in self._served:
            snapshot = self._described(self.history.repair(ranges))
            self._transfers.offer(member, token, snapshot, lambda: None)

    def _described(self, snapshot: HistorySnapshot) -> HistorySnapshot:
        return replace(snapshot, schema=self._outlet.schema) if snapshot.samples else snapshot

    async def sent(self) -> None:
        """Wait for the histories that are being sent, if this one has readers."""
        if self._served:
            await self._transfers.sent()

    def release(self) -> None:
        """Discard the history if the outlet's last writer has closed."""
        if not self._outlet.writers and self._outlet.on_change is not None:
            self._outlet.on_change = None
            if self.history.end and not self._domain.tells_changes:
                readers = self._served | self._absent
                self._transfers.announce_last(self.history.id, self.history.end, readers)
            self._served.clear()
            self._former = []
            self.history.on_next_add = None
            del self._transfers.repairers[self.history.id]
            del self._domain.histories[self.history.id]
            if not self.is_carried_over:
                self.history.clear()

    def _readers(self) -> set[tuple[ProcessId, int]]:
        return {
            (member, each.token)
            for member, each in self._domain.matching.subscribers(self._outlet.name)
            if each.domain == self._domain.key and each.durability == TRANSIENT_LOCAL
        }

    def _serve(self) -> None:
        """Take a snapshot for each new reader to whose member later writes are addressed."""
        matching = self._domain.matching
        readers = self._readers()
        # A total-order member remains a destination while its control stream is down.
        readers |= {each for each in self._served if not matching.is_known(each[0])}
        readers = {each for each in readers if self._outlet.destinations >> each[0] & 1}
        former = self._absent | (self._served - readers)
        self._absent = {each for each in former if not matching.is_known(each[0])}
        self._served &= readers
        if not self.history.end:  # such as the members that a first write connects to
            self._adopters |= self._outlet.expected
        self._adopters = {each for each in self._adopters if self._outlet.destinations >> each & 1}
        self._adopters &= self._outlet.expected
        reached = matching.reached.get(self._domain.key, ())
        for reader in readers - self._served:
            history = self.history
            if reader[0] in self._adopters or (reader in self._early and reader[0] in reached):
                snapshot = HistorySnapshot(
                    history.id,
                    self._outlet.name,
                    live_from=0,
                    samples=[],
                    depth=history.depth,
                    first=history.first,
                )
                if history.end and not self._announcing and not self._domain.tells_changes:
                    self._announce_soon()  # so that it notices if the last ones have expired
            else:
                snapshot = self._described(history.snapshot(self._domain.clock.now()))
            self._early.discard(reader)
            self._served.add(reader)
            for ended in self._retained():  # a reader ignores the samples that it has had
                self._transfers.offer(*reader, ended, lambda: None)
            self._transfers.offer(*reader, snapshot, partial(self._served.discard, reader))
        if known := set(filter(matching.is_known, self._adopters)):
            # Samples can overtake the declaration, so their further readers may have missed some.
            self._adopters -= known - matching.adopters(self._outlet.name)
        self._watch()
