"""ST as published: a model that must fail its checks. [S003:sec.3.2] [S003:sec.4.1]

Only indices on which the paper contradicts itself are corrected. The model shows the defects that
the corrected protocol fixes. It runs only in the simulator and shares no code with that protocol.
Entities count from 1, as in the paper, and sequence numbers from 0.
"""

from collections import deque
from enum import Enum
from typing import TypeAlias

import msgspec


class Step4(Enum):
    """Interpretations of recovery step (4), which sets sequence numbers before retransmission."""

    PRINTED = "printed"
    """As published: the sender rewinds to A; the receiver skips to D and rejects resent PDUs."""
    MEANT = "meant"
    """As intended: the receiver reserves log positions, which the retransmissions fill."""


class PaperData(msgspec.Struct, frozen=True):
    """p: a message and its sequence numbers. [S003:sec.3.1]"""

    name: str
    source: int
    destinations: frozenset[int]
    tseq: int
    pseq: tuple[int, ...]
    ack: tuple[int, ...]
    again: bool = False
    """Whether this is a retransmission."""


class PaperRst(msgspec.Struct, frozen=True):
    """RST: its sender has detected a loss."""


class Pak(msgspec.Struct, frozen=True):
    """RST_PAK: the next PSEQ that its sender expects from (A) and will send to (D) each entity."""

    a: tuple[int, ...]
    d: tuple[int, ...]


class PaperAck(msgspec.Struct, frozen=True):
    """RST_ACK: the same fields as RST_PAK, sent once every entity's RST_PAK has arrived."""

    a: tuple[int, ...]
    d: tuple[int, ...]


Pdu: TypeAlias = PaperData | PaperRst | Pak | PaperAck
HOLE = "?"


class PaperST:
    """One entity. The channel broadcasts the PDUs in `queue` to all entities, itself included."""

    def __init__(self, me: int, entities: int, *, window: int = 8, step4: Step4) -> None:
        self.me = me
        self._all = range(1, entities + 1)
        self._window = window
        self._step4 = step4
        self.queue: deque[Pdu] = deque()
        self.waiting: deque[tuple[str, frozenset[int]]] = deque()
        """Messages blocked by the send window or by a recovery."""
        self.tseq = 0
        self.pseq = dict.fromkeys(self._all, 0)
        self.treq = dict.fromkeys(self._all, 0)
        self.preq = dict.fromkeys(self._all, 0)
        self.al = {stream: dict.fromkeys(self._all, 0) for stream in self._all}
        self.pal = {stream: dict.fromkeys(self._all, 0) for stream in self._all}
        self.sent: list[PaperData] = []
        """SL: the send log."""
        self.acknowledged: list[PaperData] = []
        """ARL: the PDUs delivered to the application."""
        self.pre_acknowledged: deque[PaperData] = deque()
        """PRL."""
        self.accepted: deque[PaperData | tuple[int, int]] = deque()
        """RRL. A (source, PSEQ) pair reserves the position of a missing PDU."""
        self.recovering = False
        self.recoveries = 0
        self._paks: dict[int, Pak] = {}
        self._acks: dict[int, PaperAck] = {}

    @property
    def log(self) -> list[str]:
        """RL: the names in the whole receipt log, in order."""
        names = [each.name for each in (*self.acknowledged, *self.pre_acknowledged)]
        return names + [
            each.name if isinstance(each, PaperData) else HOLE for each in self.accepted
        ]

    # Sending.  [S003:sec.3.2]

    def compose(self, name: str, destinations: frozenset[int]) -> None:
        """Submit an application message."""
        self.waiting.append((name, destinations))
        self._send()

    def _send(self) -> None:
        least = min(self.al[self.me].values())
        while self.waiting and not self.recovering and self.tseq < least + self._window:
            name, destinations = self.waiting.popleft()
            data = PaperData(
                name,
                self.me,
                destinations,
                self.tseq,
                tuple(self.pseq[each] for each in self._all),
                tuple(self.treq[each] for each in self._all),
            )
            self.tseq += 1
            for each in destinations:
                self.pseq[each] += 1
            self.sent.append(data)
            self.queue.append(data)

    # Receiving.

    def receive(self, source: int, pdu: Pdu) -> None:
        """Handle a PDU from the channel."""
        if isinstance(pdu, PaperData):
            self._data(pdu)
        elif isinstance(pdu, PaperRst):
            self._stop()
        elif isinstance(pdu, Pak):
            self._stop()
            self._paks[source] = pdu
            if len(self._paks) == len(self._all):
                self.queue.append(PaperAck(*self._numbers()))
        else:
            self._acks[source] = pdu
            if len(self._acks) == len(self._all):
                self._recover()
        self._send()

    def _numbers(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        return tuple(self.preq[h] for h in self._all), tuple(self.pseq[h] for h in self._all)

    def _data(self, p: PaperData) -> None:
        j, mine = p.source, self.me in p.destinations
        number = p.pseq[self.me - 1]
        if p.again and self._step4 is Step4.MEANT:
            self._fill(p, number)
        elif p.tseq == self.treq[j] or (mine and number == self.preq[j]):
            if mine and number < self.preq[j]:
                return  # a duplicate
            self.treq[j] = p.tseq + 1
            for k in self._all:
                self.al[k][j] = p.ack[k - 1]
            if mine:
                self.preq[j] = number + 1
                self.accepted.append(p)
        self._progress()
        missing = number > self.preq[j]
        missing = missing or any(p.ack[h - 1] > self.treq[h] for h in self._all if h != j)
        if missing and not self.recovering and not p.again:
            self.queue.append(PaperRst())
            self._stop()

    def _fill(self, p: PaperData, number: int) -> None:
        place = (p.source, number)
        self.accepted = deque(p if each == place else each for each in self.accepted)

    def _progress(self) -> None:
        """Pre-acknowledge, then acknowledge, from the front of each log. [S003:sec.3.3]"""
        while self.accepted and not self.recovering:
            top = self.accepted[0]
            if not isinstance(top, PaperData):
                return
            if top.tseq >= min(self.al[top.source][k] for k in top.destinations):
                break
            self.pre_acknowledged.append(top)
            self.accepted.popleft()
            for k in self._all:
                self.pal[k][top.source] = top.ack[k - 1]
        while self.pre_acknowledged and not self.recovering:
            top = self.pre_acknowledged[0]
            if top.tseq >= min(self.pal[top.source][k] for k in top.destinations):
                break
            self.acknowledged.append(top)
            self.pre_acknowledged.popleft()

    # Recovery.  [S003:sec.4.1] [S003:sec.4.3]

    def _stop(self) -> None:
        if not self.recovering:
            self.recovering = True
            self.recoveries += 1
            self._paks, self._acks = {}, {}
            self.repeat()

    def repeat(self) -> None:
        """Queue a RST_PAK. The paper never retransmits one, so a test calls this to do so."""
        self.queue.append(Pak(*self._numbers()))

    def _recover(self) -> None:
        log = [*self.pre_acknowledged, *self.accepted]
        least = {h: min(pak.a[h - 1] for pak in self._paks.values()) for h in self._all}
        point = next(
            (
                at
                for at, each in enumerate(log)
                if not isinstance(each, PaperData) or each.pseq[self.me - 1] >= least[each.source]
            ),
            len(log),
        )
        behind: list[PaperData | tuple[int, int]] = list(log[point:])
        self.acknowledged += [each for each in log[:point] if isinstance(each, PaperData)]
        again = [
            (h, p)
            for h, ack in self._acks.items()
            for p in self.sent
            if h in p.destinations and self._is_missed(p, h, ack)
        ]
        for h, ack in self._acks.items():
            ahead = ack.d[self.me - 1]
            if self._step4 is Step4.PRINTED:
                self.pseq[h] = ack.a[self.me - 1]
            else:
                behind += [(h, number) for number in range(self.preq[h], ahead)]
            self.preq[h] = ahead
        rank = {source: at for at, source in enumerate(self._paks)}

        def key(each: PaperData | tuple[int, int]) -> tuple[int, int]:
            if isinstance(each, PaperData):
                return rank[each.source], each.pseq[self.me - 1]
            return rank[each[0]], each[1]

        self.pre_acknowledged.clear()
        self.accepted = deque(sorted(behind, key=key))
        self.recovering = False
        for _, p in again:
            self.queue.append(msgspec.structs.replace(p, again=True))

    def _is_missed(self, p: PaperData, by: int, ack: PaperAck) -> bool:
        number, first = p.pseq[by - 1], ack.a[self.me - 1]
        return number > first if self._step4 is Step4.PRINTED else number >= first


class PaperGroup:
    """Entities on a 1C channel, step by step; no time passes."""

    def __init__(self, entities: int, *, window: int = 8, step4: Step4 = Step4.PRINTED) -> None:
        self.entities = {
            me: PaperST(me, entities, window=window, step4=step4) for me in range(1, entities + 1)
        }
        self.again: list[str] = []
        """The names of the retransmitted messages."""
        self.control = 0
        """The number of RST, RST_PAK and RST_ACK PDUs transmitted."""
        self.lose: dict[tuple[type, int], frozenset[int]] = {}
        """(control PDU type, source) → the entities that miss the next such PDU."""

    def compose(self, source: int, name: str, *destinations: int) -> None:
        """Submit a message at `source`, without transmitting it yet."""
        self.entities[source].compose(name, frozenset(destinations))

    def put(self, source: int, *lost: int) -> None:
        """Transmit the first PDU queued at `source`, then all control PDUs and retransmissions."""
        self._put(source, frozenset(lost))
        while (at := self._with_control()) is not None:
            self._put(at, frozenset())

    def send(self, source: int, name: str, *destinations: int, lost: tuple[int, ...] = ()) -> None:
        """Call `compose`, then `put`."""
        self.compose(source, name, *destinations)
        self.put(source, *lost)

    def drain(self) -> None:
        """Transmit all queued PDUs."""
        while waiting := [at for at, each in self.entities.items() if each.queue]:
            self.put(waiting[0])

    def _with_control(self) -> int | None:
        for at, each in self.entities.items():
            if any(not isinstance(pdu, PaperData) or pdu.again for pdu in each.queue):
                return at
        return None

    def _put(self, source: int, lost: frozenset[int]) -> None:
        pdu = self.entities[source].queue.popleft()
        if not isinstance(pdu, PaperData):
            self.control += 1
            lost |= self.lose.pop((type(pdu), source), frozenset())
        elif pdu.again:
            self.again.append(pdu.name)
        for at, each in self.entities.items():
            if at not in lost:
                each.receive(source, pdu)

    def log(self, entity: int) -> str:
        """Return an entity's log as space-separated names."""
        return " ".join(self.entities[entity].log)
