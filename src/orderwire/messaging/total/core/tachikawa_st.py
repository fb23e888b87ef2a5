"""ST: total-order multicast to any subset of a group, over a 1C channel.

Source: [S003] as corrected (ST-C). The channel totally orders all PDUs, and each member receives a
subsequence: PDUs may be lost, but are never altered or reordered. A sender also receives its own.

Without loss, messages are delivered in channel order (`st_transfer`). A member that detects a
missing message pauses the group. Every member reports its state (RST_PAK), and reports it again
once no message can be in flight (RST_ACK). All then compute the same failure line V_j for each
source j. Messages before the line are delivered in channel order. Those after it are sorted by
(source, PSEQ), with an empty slot for each that will be retransmitted. [S003:sec.4.1]
[S003:sec.4.3]

A view change is such a recovery among the members of the new view. It starts from the record of the
latest epoch that any member has completed [S003:dec.1]. One of them must have that record, so no
member delivers the sorted messages until all members are known to be in the new epoch. Without
`TotalSettings.unanimous` a majority suffices for that, and must survive.

A unanimous member also delivers nothing while it may lack an earlier message. Otherwise it could
deliver a later one and be excluded, after which the others would deliver both in channel order. The
state that it had built from its messages would then be useless for rejoining.

Guarantees: all members' delivery sequences are consistent with one total order, which is FIFO per
source. No member delivers a message before all its destinations have it.
"""

from collections import deque

import msgspec

from orderwire.base import (
    GROUP_SIZE_MAX,
    Broadcast,
    Destinations,
    Effects,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    members_of,
)
from orderwire.messaging.total.core.pdu import (
    ChangeView,
    Control,
    Data,
    Epoch,
    Excluded,
    Header,
    Installed,
    Known,
    Nak,
    Pdu,
    Record,
    Rst,
    RstAck,
    RstPak,
    Rtx,
    number_at,
)
from orderwire.messaging.total.core.receipt import without
from orderwire.messaging.total.core.recovery import Collection
from orderwire.messaging.total.core.settings import TotalSettings
from orderwire.messaging.total.core.st_transfer import NEVER, DataTransfer


class TachikawaST(DataTransfer):
    """One member's core of the ST protocol, including recovery.  [S003:sec.3.2]"""

    NAME = "tachikawa-st"

    def __init__(self, me: ProcessId, settings: TotalSettings, *, joining: bool = False) -> None:
        super().__init__(me, settings, joining=joining)
        self._views: dict[int, ChangeView] = {}
        """Views that are announced but not yet installed."""
        self._current: Control | None = None
        """CUR: this member's control PDU in the current recovery."""
        self._last: RstAck | None = None
        """LAST: this member's RST_ACK for its current epoch."""
        self._record = None if joining else Record((0, 0), (), (), (), ())
        """REC; None at a joining member."""
        self._future: deque[tuple[ProcessId, Data | Rtx]] = deque()
        self._early: dict[ProcessId, Control] = {}
        """Control PDUs of views that have not yet been announced to this member."""
        self._control_sent_at = self._last_sent_at = Instant(-NEVER)
        self._control_ns = settings.control_ns

    @property
    def view(self) -> ChangeView:
        """The installed view."""
        return self._view

    @property
    def record(self) -> Record | None:
        """The result of the last recovery that this member completed."""
        return self._record

    @property
    def is_recovering(self) -> bool:
        """Whether this member has paused for a recovery or a view change."""
        return self._collection is not None

    # ------------------------------------------------------------------ starting

    def _lost(self, effects: Effects, now: Instant) -> None:
        if not self._is_recovering():
            effects.append(Broadcast(Rst(self._next_epoch())))
            self._enter_next(effects, now)

    def _next_epoch(self) -> Epoch:
        return (self.epoch[0], self.epoch[1] + 1)

    def _enter_next(self, effects: Effects, now: Instant) -> None:
        if not self._is_recovering():
            self._enter(effects, self._next_epoch(), self._streams.members, frozenset(), now)

    def _enter(
        self, effects: Effects, epoch: Epoch, members: int, joined: frozenset[int], now: Instant
    ) -> None:
        """Start a recovery: pause sending, and broadcast a RST_PAK."""
        self._collection = Collection(self.me, epoch, members, joined)
        self._turn_wanted = self._poll_due = False
        self._broadcast_control(effects, RstPak(epoch, Destinations(0), self._known()), now)

    def _broadcast_control(self, effects: Effects, pdu: Control, now: Instant) -> None:
        settings = self._settings
        before = self._current
        self._current = pdu
        assert self._collection is not None
        if not (settings.view_backoff and self._collection.changes_view):
            self._control_ns = settings.control_ns
        elif before is None or before.known is not pdu.known:
            self._control_ns = settings.control_ns * len(self._collection.members)
        elif pdu.need and self._control_ns < settings.heartbeat_max_ns:
            self._control_ns *= 2
        self._control_sent_at = now
        self._ctl_at = Instant(now + self._control_ns)
        effects.append(Broadcast(pdu))

    def _known(self) -> Known:
        collection = self._collection
        assert collection is not None
        receipt = self._receipt
        record = None
        headers = []
        if collection.changes_view:
            record = self._record
            departed = self._streams.members & ~collection.mask
            headers = [
                Header(source, message.tseq, message.destinations, message.pseq)
                for source in members_of(departed)
                for message in receipt.undelivered(source)
            ]
        has = tuple([receipt.has(source) for source in range(len(self._pseq))])
        return Known(has, tuple(self._pseq), self._tseq, receipt.levels(), record, tuple(headers))

    def repeat_control(self, now: Instant) -> Effects:
        """Resend this member's control PDU, naming the members whose PDU is missing."""
        collection = self._collection
        current = self._current
        if collection is None or current is None:
            return []
        need = collection.need(acks=isinstance(current, RstAck))
        self._response_timeouts.ask(members_of(need), now)
        effects: Effects = []
        self._broadcast_control(
            effects, msgspec.structs.replace(current, need=Destinations(need)), now
        )
        return effects

    # ------------------------------------------------------------------ collecting

    def _receive_other(self, effects: Effects, source: ProcessId, pdu: Pdu, now: Instant) -> None:
        if isinstance(pdu, Rtx):
            self._receive_rtx(effects, source, pdu, now)
        elif isinstance(pdu, Nak):
            self._receive_nak(effects, source, pdu, now)
        elif isinstance(pdu, RstPak | RstAck):
            self._receive_control(effects, source, pdu, now)
        elif pdu.epoch == self._next_epoch() and self._streams.members >> source & 1:
            self._enter_next(effects, now)

    def _receive_control(
        self, effects: Effects, source: ProcessId, pdu: Control, now: Instant
    ) -> None:
        epoch = pdu.epoch
        if epoch == self._next_epoch() and self._streams.members >> source & 1:
            self._enter_next(effects, now)
        collection = self._collection
        if collection is None or epoch != collection.epoch:
            if epoch == self.epoch and pdu.need >> self.me & 1:
                self._repeat_last(effects, now)
            elif epoch[0] > max([self._view.number, *self._views]) and source < GROUP_SIZE_MAX:
                self._early[source] = pdu
            return
        if source not in collection.members:
            return
        record = pdu.known.record
        self._check_sent(source, number_at(pdu.known.pseq, self.me))
        is_behind = record is not None and self._is_behind(record)
        if record is not None and is_behind:
            for other, _, pseq in record.sent:
                self._check_sent(other, number_at(pseq, self.me))
        collection.store(source, pdu)
        if record is not None and is_behind:
            self._adopt(effects, record, now)
        elif pdu.need >> self.me & 1:
            self._repeat_current(effects, now)
        self._proceed(effects, now)

    def _check_sent(self, source: ProcessId, sent: int) -> None:
        """Reject a source that claims to have sent more messages than its window allows.

        A slot would be allocated for each of them.
        """
        receipt = self._receipt
        expected = receipt.preq[source] if source < len(receipt.preq) else 0
        if sent - expected > self._settings.window:
            raise RemoteProtocolError(
                f"process {source} sent message {sent} outside the window: expected {expected}, "
                f"window size {self._settings.window}"
            )

    def _repeat_last(self, effects: Effects, now: Instant) -> None:
        """Resend the last RST_ACK for a member that has not yet completed this epoch."""
        last = self._last
        if (
            last is not None
            and last.epoch == self.epoch
            and now - self._last_sent_at >= self._settings.guard_ns
        ):
            self._last_sent_at = now
            effects.append(Broadcast(last))

    def _repeat_current(self, effects: Effects, now: Instant) -> None:
        current = self._current
        if current is not None and now - self._control_sent_at >= self._settings.guard_ns:
            self._broadcast_control(
                effects, msgspec.structs.replace(current, need=Destinations(0)), now
            )

    def _proceed(self, effects: Effects, now: Instant) -> None:
        """Enter the next phase once every member's PDU of this phase has arrived."""
        collection = self._collection
        if collection is None:
            return
        if isinstance(self._current, RstPak) and collection.agrees(self._record):
            self._broadcast_control(effects, self._final(collection), now)
        if isinstance(self._current, RstAck) and not collection.need(acks=True):
            self._complete(effects, now)

    def _final(self, collection: Collection) -> RstAck:
        """Build the RST_ACK from the current state: no PDU of the old epoch can still arrive."""
        line = collection.line(self._sent.values(), tuple(self._pseq), self._tseq)
        return RstAck(
            collection.epoch, Destinations(0), self._known(), line, tuple(collection.order)
        )

    # ------------------------------------------------------------------ completing

    def _complete(self, effects: Effects, now: Instant) -> None:
        """Complete the recovery. All members have the same RST_ACKs, so the results agree."""
        collection = self._collection
        assert collection is not None
        assert isinstance(self._current, RstAck)
        record = self._agreed(collection)
        again = self._to_repeat(collection)
        self._last = msgspec.structs.replace(self._current, need=Destinations(0))
        self._collection = self._current = None
        self._ctl_at = NEVER
        self._install(effects, record, now)
        raised = self._streams.members
        self._apply_ack_vectors(collection)
        self._advertised_ack = ()
        for data in again:
            self._repeat(effects, self._sent.get(data.tseq, data), now)
        self._ack_due(now)
        self._progress(effects, raised, now)
        self._replay_future(effects, now)
        self._send_pending(effects, now)

    def _agreed(self, collection: Collection) -> Record:
        """Compute the record that all members agree on."""
        return collection.record()

    def _to_repeat(self, collection: Collection) -> list[Data]:
        """Return this member's messages that a destination lacks."""
        return collection.to_repeat(self._sent.values(), tuple(self._pseq))

    def _apply_ack_vectors(self, collection: Collection) -> None:
        """Apply the ACK vectors of the RST_ACKs like those of any PDU."""
        for process, ack in collection.acks.items():
            known = ack.known
            self._streams.raise_levels(process, known.ack, known.tseq - 1)

    def _install(self, effects: Effects, record: Record, now: Instant) -> None:
        """Apply a recovery's record, and enter its epoch and view.

        The messages before the record's line are delivered, and the rest are sorted.
        """
        ready = self._receipt.cut(record)
        if self._settings.unanimous:  # if no survivor has this record, the line may move
            self._receipt.accepted.extendleft(reversed(ready))
            ready = []
        for place in ready:
            assert place.message is not None
            self._indicate_views(effects, place.view)
            self._deliver(effects, place.message, place.source, now)
        self.epoch = record.epoch
        self._record = record
        self._suspected = 0
        self._response_timeouts.clear()
        self._completed_by = 0
        self._confirmed = False
        if record.epoch[1] == 0:
            self._install_view(effects, record)
        for source, line in record.lines:
            self._streams.settle(source, line)
        self._confirm(effects, self.me, now)

    def _install_view(self, effects: Effects, record: Record) -> None:
        old = self._streams.members
        view = self._views[record.epoch[0]]
        self._views = {n: v for n, v in self._views.items() if n > view.number}
        new = sum(1 << member.process for member in view.members)
        self._view = view
        for process in members_of(old & ~new):
            self._forget(process)
        self._streams.set_members(new, view.voters, view.quorum)
        joined = tuple(members_of(new & ~old))
        for process in joined:
            # The RST_ACKs that removed an earlier member with this id acknowledged its PDUs.
            self._streams.forget(process)
        for process in joined:
            self._buffers[process] = self._settings.buffers
            for source, sent, _ in record.sent:
                self._streams.al[source][process] = sent
        departed = tuple(members_of(old & ~new))
        self._receipt.view = view.number
        self._unindicated_views.append(Installed(view.number, view.members, joined, departed))
        self._indicate_views(effects)

    def may_send(self) -> bool:
        """Whether the window is open. It stays closed until the current view is indicated."""
        return not self._unindicated_views and super().may_send()

    def await_window(self, is_awaited: bool, now: Instant) -> None:
        """Set whether the runtime has messages that wait for `may_send`, which starts polling."""
        if is_awaited != self._is_awaited:
            self._is_awaited = is_awaited
            if not self._stopped:
                self._rearm(now)

    def _indicate_views(self, effects: Effects, next_view: int | None = None) -> None:
        """Indicate the views up to `next_view`, or else those that no queued message precedes."""
        while self._unindicated_views:
            number = self._unindicated_views[0].number
            if next_view is None:
                if any(place.view < number for place in self.queued()):
                    return
            elif next_view < number:
                return
            effects.append(Indicate(self._unindicated_views.popleft()))

    def _forget(self, process: ProcessId) -> None:
        """Remove a departed member from all state."""
        self._streams.forget(process)
        self._receipt.forget(process)
        self._receipt.strip(process)
        for tseq in self._to[process]:
            self._count_ack(tseq)
        self._to[process].clear()
        bit = 1 << process
        for tseq, data in self._sent.items():
            self._sent[tseq] = without(data, bit)
        self._pseq[process] = 0
        # Queued messages must not reach a later member that reuses the id.
        for index, (command, number, stamp) in enumerate(self._pending):
            if command.destinations & bit:
                others = Destinations(command.destinations & ~bit)
                command = msgspec.structs.replace(command, destinations=others)
                self._pending[index] = (command, number, stamp)

    def _keep_future(self, source: ProcessId, pdu: Data | Rtx) -> None:
        collection = self._collection
        if (
            collection is not None
            and self.epoch < pdu.epoch <= collection.epoch
            and len(self._future) < self._settings.future_max
        ):
            self._future.append((source, pdu))

    def _replay_future(self, effects: Effects, now: Instant) -> None:
        """Process the buffered PDUs of the epoch that has just begun here."""
        future = self._future
        self._future = deque()
        for source, pdu in future:
            if isinstance(pdu, Data):
                self._receive_data(effects, source, pdu, now)
            else:
                self._receive_rtx(effects, source, pdu, now)

    # ------------------------------------------------------------------ views  [S003:dec.1]

    def _change_view(self, effects: Effects, view: ChangeView, now: Instant) -> None:
        if self._stopped or view.number <= max([self._view.number, *self._views]):
            return
        ids = [member.process for member in view.members]
        if len(set(ids)) < len(ids) or not all(0 <= k < GROUP_SIZE_MAX for k in ids):
            raise LocalProtocolError(
                f"view {view.number} has members {ids}, expected distinct ids below "
                f"{GROUP_SIZE_MAX}"
            )
        if self.me not in ids:
            self._stopped = True
            self._collection = self._current = None
            self._ack_at = self._hb_at = self._nak_at = self._ctl_at = NEVER
            effects.append(Indicate(Excluded(view.number, len(self._pending))))
            return
        self._refuse_reuse(view)
        self._joining = False
        self._views[view.number] = view
        self._grow(max(ids) + 1)
        members = sum(1 << k for k in ids)
        joined = frozenset(members_of(members & ~self._streams.members))
        self._enter(effects, (view.number, 0), members, joined, now)
        early = self._early
        self._early = {}
        for source, pdu in early.items():
            self._receive_control(effects, source, pdu, now)

    def _refuse_reuse(self, view: ChangeView) -> None:
        installed = {member.process: member.incarnation for member in self._view.members}
        for member in view.members:
            if installed.get(member.process, member.incarnation) != member.incarnation:
                raise LocalProtocolError(
                    f"view {view.number} gives process {member.process} to incarnation"
                    f" {member.incarnation} while incarnation {installed[member.process]} is in"
                    f" view {self._view.number}: a view without it must be installed first"
                )

    def _grow(self, size: int) -> None:
        more = size - len(self._pseq)
        if more > 0:
            self._pseq += [0] * more
            self._buffers += [self._settings.buffers] * more
            self._to += [deque() for _ in range(more)]
            self._streams.grow(size)
            self._receipt.grow(size)

    def _is_behind(self, record: Record) -> bool:
        """Whether other members have completed a recovery that this member has not."""
        if self._record is not None and record.epoch <= self._record.epoch:
            return False
        number, recovery = record.epoch
        if number in self._views:
            return True
        return recovery > 0 and number == self._view.number

    def _adopt(self, effects: Effects, record: Record, now: Instant) -> None:
        """Complete a missed recovery from its record, and send an updated RST_PAK."""
        collection = self._collection
        assert collection is not None
        self._install(effects, record, now)
        self._replay_future(effects, now)
        collection.joined = frozenset(members_of(collection.mask & ~self._streams.members))
        self._broadcast_control(
            effects, RstPak(collection.epoch, Destinations(0), self._known()), now
        )
