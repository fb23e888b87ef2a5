"""The ten invariants of a replicated partition, checked on its history. [S004:4.5]

A history is the ordered events of one partition. A history of real brokers needs these kinds:

- `Requested` and `Acknowledged`, from the producers;
- `DeliveryEvent`, from the consumers, with the high watermark of the response;
- `CommitEvent`, from a broker, at every advance of its high watermark, with the batches in between;
- `Held`, from a broker's files, with its ISR membership, at any time and at least once at the end;
- `OnDisk`, from all brokers' files at one moment, including journals, replication lanes and
  orphans;
- `ElectionEvent`, `RoundEnd`, `TookLower`, `RepublishEvent` and `LogStart`, as the brokers record
  them;
- `Settled`, once, when the faults have stopped and the partition has had time to recover;
- `Missing`, before all other events, if any of the above is absent.

The producer names each message. A non-idempotent producer gives each retry a new name, because the
duplicates could not otherwise be distinguished.
"""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from orderwire.trace.replication_events import (
    Acknowledged,
    Batch,
    CommitEvent,
    DeliveryEvent,
    ElectionEvent,
    Event,
    Held,
    LogStart,
    LossEvent,
    Missing,
    OnDisk,
    RepublishEvent,
    Requested,
    RoundEnd,
    Settled,
    TookLower,
    WentBack,
)


class Breach(msgspec.Struct, frozen=True, gc=False):
    """A violation of an invariant."""

    invariant: str
    sentence: str


def _expected_records(event: DeliveryEvent, committed: list[str | None]) -> list[tuple[int, str]]:
    """Return the records that a fetch must contain, given the committed messages by offset."""
    return [
        (offset, message)
        for offset in range(event.position, event.next_position)
        if (message := committed[offset]) is not None
    ]


class Judge:
    """Checks a history event by event, and collects up to `breaches_max` violations."""

    def __init__(self, *, breaches_max: int = 100) -> None:
        self.breaches: list[Breach] = []
        self.lacks = False
        """Whether parts of the history are missing, so that no invariant can be confirmed."""
        self._violations_max = breaches_max
        self.truth: dict[int, Batch] = {}
        """The batch that was first committed at each base offset."""
        self.end = 0
        """The offset after the last committed one."""
        self._message_at: list[str | None] = []
        """By offset; None in a seal."""
        self._committed: dict[str, int] = {}
        self._acknowledged: dict[str, tuple[int, int]] = {}
        """Message → offset and acks."""
        self._sent: dict[str, int] = {}
        self._session: dict[str, tuple[str, int]] = {}
        self._newest: dict[str, int] = {}
        self._leaders: dict[int, int] = {}
        self._high: dict[tuple[int, int], int] = {}
        self._round = (-1, -1)
        """Epoch and syncStart."""
        self._log_start = 0
        self._lost_from: int | None = None
        """The lowest offset that was ever reported lost."""
        self._republished: set[int] = set()
        self._late: dict[int, str] = {}
        """The I9 violation of each out-of-order batch, by base offset. It is withdrawn if the batch
        proves to be a republished orphan."""
        self._unaware: dict[int, list[str | None]] = {}
        """Broker that is not yet aware of a loss → the messages committed before it, by offset."""

    def take(self, event: Event) -> None:
        """Check the next event."""
        match event:
            case Requested():
                self._requested(event)
            case Acknowledged():
                self._check_acknowledged(event)
            case DeliveryEvent():
                self._delivered(event)
            case CommitEvent():
                self._advanced(event)
            case Held():
                self._held(event)
            case OnDisk():
                self._on_disk(event)
            case ElectionEvent(epoch, broker):
                first = self._leaders.setdefault(epoch, broker)
                if first != broker:
                    self._report("I7", f"epoch {epoch} has two leaders, {first} and {broker}")
            case RoundEnd(epoch, start, end):
                if end < start:
                    self._report("I6", f"syncEnd {end} lies before syncStart {start}")
                if start < self._round[1]:
                    self._report("I6", f"syncStart went back from {self._round} to {epoch, start}")
                self._round = (epoch, start)
            case TookLower(broker, epoch, known):
                self._report("I7", f"{broker} knew epoch {known} but stored data of epoch {epoch}")
            case RepublishEvent(new_offset):
                self._republished.add(new_offset)
                self._late.pop(new_offset, None)
            case LogStart(offset):
                self._log_start = max(self._log_start, offset)
            case LossEvent():
                self._lost(event)
            case WentBack(broker, life, high_watermark, empty):
                self._unaware.pop(broker, None)
                lost = self._lost_from
                # An incarnation that has reported no high watermark yet cannot lower it.
                before = self._high.get((broker, life))
                if lost is None or (before is not None and before < lost and not empty):
                    self._report(
                        "I6",
                        f"the high watermark of {broker} went back to {high_watermark}, but only"
                        f" records from {self._lost_from} on were lost",
                    )
                self._high[broker, life] = high_watermark
            case Settled():
                self._settled(event)
            case Missing():
                self.lacks = True

    def _report(self, invariant: str, sentence: str, *, absent: bool = False) -> None:
        """Record a violation. One that rests on an `absent` event needs a complete history."""
        if absent and self.lacks:
            return
        if len(self.breaches) < self._violations_max:
            self.breaches.append(Breach(invariant, sentence))

    def _lost(self, event: LossEvent) -> None:
        """[I6] Withdraw the commits and acknowledgements of records that the whole ISR lost."""
        start = max(event.start, 0)
        for batch in event.held:
            if event.unclean:
                break
            if batch.first == start and self.truth.get(start) == batch:
                self._report("I6", f"{batch} is reported lost, but an in-sync replica has it")
        self._lost_from = min(start, start if self._lost_from is None else self._lost_from)
        self._round = (event.epoch, min(self._round[1], start))
        self._log_start = min(self._log_start, start)
        if start >= self.end:
            return
        before = list(self._message_at)
        for (broker, _), high in self._high.items():
            if high > start:
                self._unaware.setdefault(broker, before)
        for first in [each for each in self.truth if each >= start]:
            del self.truth[first]
        gone = {name for name in self._message_at[start:] if name is not None}
        del self._message_at[start:]
        self.end = start
        for name in gone:
            del self._committed[name]
        for name, (offset, _) in list(self._acknowledged.items()):
            if offset >= start:
                del self._acknowledged[name]
        self._newest.clear()
        for name in self._committed:
            place = self._session.get(name)
            if place is not None:
                self._newest[place[0]] = max(self._newest.get(place[0], -1), place[1])

    def _requested(self, event: Requested) -> None:
        for message in event.messages:
            if message not in self._session:
                number = self._sent.get(event.session, 0)
                self._sent[event.session] = number + 1
                self._session[message] = (event.session, number)

    def _check_acknowledged(self, event: Acknowledged) -> None:
        """[I1] An acks=all acknowledgement requires a commit at the acknowledged offset."""
        for place, message in enumerate(event.messages, event.base_offset):
            earlier = self._acknowledged.get(message)
            if earlier is not None and earlier[0] != place:
                self._report("I5", f"{message} was acknowledged at {earlier[0]} and at {place}")
            acks = -1 if earlier is not None and earlier[1] == -1 else event.acks
            self._acknowledged[message] = (place, acks)
            if event.acks == -1 and self._committed.get(message) != place:
                at = self._committed.get(message)
                sentence = f"{message} is acknowledged at {place}; it is committed at {at}"
                self._report("I1", sentence, absent=at is None)

    def _delivered(self, event: DeliveryEvent) -> None:
        """[I3] A fetch returns exactly the committed messages of its range, in order."""
        if event.next_position > event.high_watermark:
            self._report(
                "I3",
                f"{event.consumer} read to {event.next_position} at {event.broker}, whose high"
                f" watermark is {event.high_watermark}",
            )
        before = self._unaware.get(event.broker)
        if (
            before is not None
            and event.next_position <= len(before)
            and list(event.records) == _expected_records(event, before)
        ):
            return  # The same read would have been valid just before the loss.
        if event.next_position > self.end:
            sentence = f"{event.consumer} passed {self.end}, which is not committed"
            self._report("I3", sentence, absent=True)
            return
        self._compare_delivery(event)

    def _compare_delivery(self, event: DeliveryEvent) -> None:
        due = _expected_records(event, self._message_at)
        if list(event.records) != due:
            self._report(
                "I3",
                f"{event.consumer} went from {event.position} to {event.next_position} at"
                f" {event.broker} with {list(event.records)}; committed are {due}",
                absent=True,
            )

    def _advanced(self, event: CommitEvent) -> None:
        """[I2, I6, I10]"""
        high = self._high.get((event.broker, event.life))
        if high is None:  # A new incarnation starts from the state in ZooKeeper.
            self._unaware.pop(event.broker, None)
            high = 0
        if event.high_watermark < high:
            self._report(
                "I6",
                f"the high watermark of {event.broker} went back from {high} to"
                f" {event.high_watermark}",
            )
        self._high[event.broker, event.life] = event.high_watermark
        at = max(event.start, self._log_start)
        for batch in event.batches:
            if batch.last < at:
                continue
            if batch.first > at:
                self._report("I10", f"{event.broker} commits {batch.first} after {at - 1}")
            at = batch.last + 1
            self._commit(event.broker, batch)
        if at < event.high_watermark:
            self._report(
                "I10", f"{event.broker} reports {event.high_watermark}, but its log ends at {at}"
            )

    def _commit(self, broker: int, batch: Batch) -> None:
        known = self.truth.get(batch.first)
        if known is not None:
            if known != batch:
                self._report("I2", f"{broker} has {batch}, but committed is {known}")
            return
        if batch.first < self.end:
            self._report("I2", f"{broker} commits {batch} below the committed offset {self.end}")
            return
        self._message_at += [None] * (batch.first - self.end)
        if not batch.seal and len(batch.messages) != batch.last - batch.first + 1:
            self._report("I10", f"{batch} has {len(batch.messages)} messages")
        self.truth[batch.first] = batch
        self.end = batch.last + 1
        if batch.seal:
            self._message_at += [None] * (self.end - batch.first)
            return
        for offset, message in enumerate(batch.messages, batch.first):
            self._message_at.append(message)
            self._commit_message(message, offset, batch.first)

    def _commit_message(self, message: str, offset: int, base: int) -> None:
        """[I5, I9]"""
        first = self._committed.setdefault(message, offset)
        if first != offset:
            self._report("I5", f"{message} is committed at {first} and at {offset}")
            return
        place = self._session.get(message)
        if place is None:
            sentence = f"{message} is committed at {offset}, but was never sent"
            self._report("I5", sentence, absent=True)
            return
        session, number = place
        newest = self._newest.get(session, -1)
        if number < newest:
            if base not in self._republished:
                sentence = f"{message} of {session} is committed at {offset}, after a later one"
                self._late[base] = sentence
            return
        self._newest[session] = number

    def _held(self, event: Held) -> None:
        """[I1, I2, I10]"""
        end: int | None = None
        below: dict[int, Batch] = {}
        for batch in event.batches:
            # Batches below the log start may be partly deleted.
            if end is not None and batch.first != end and batch.first > self._log_start:
                self._report("I10", f"{event.broker} has {batch.first} after {end - 1}")
            end = batch.last + 1
            below[batch.first] = batch
        limit = self.end if event.in_sync else event.high_watermark or 0
        for first, batch in self.truth.items():
            if batch.last >= limit or batch.last < self._log_start:
                continue
            held = below.get(first)
            if held == batch:
                continue
            self._report("I2", f"{event.broker} holds {held}, but committed is {batch}")
            for message in batch.messages:
                if self._acknowledged.get(message, (0, 0))[1] == -1:
                    self._report(
                        "I1", f"{event.broker} has lost {message}, acknowledged (acks=all)"
                    )
        if event.high_watermark is not None and event.high_watermark > max(
            end or 0, self._log_start
        ):
            self._report(
                "I10", f"{event.broker} reports {event.high_watermark}, but its log ends at {end}"
            )

    def _on_disk(self, event: OnDisk) -> None:
        """[I4]"""
        if event.acks_one_lost:
            return
        for message, (offset, acks) in self._acknowledged.items():
            gone = message not in event.messages and offset >= self._log_start
            if acks == 1 and gone and self._committed.get(message, -1) < 0:
                sentence = f"{message}, acknowledged at {offset}, is on no disk"
                self._report("I4", sentence, absent=True)

    def _settled(self, event: Settled) -> None:
        """[I4, I8, I9]"""
        for sentence in self._late.values():
            self._report("I9", sentence, absent=True)
        if event.in_sync != event.replicas:
            self._report("I8", f"the ISR is {event.in_sync} of {event.replicas}")
        for message in self.uncommitted():
            offset, acks = self._acknowledged[message]
            if acks == -1 or not event.acks_one_lost:
                sentence = f"{message}, acknowledged at {offset} (acks {acks}), is not committed"
                self._report("I8", sentence, absent=True)

    def uncommitted(self) -> list[str]:
        """Return the messages that were acknowledged but are not committed.

        Messages with acks=1 whose offsets are now below the log start are excluded.
        """
        return [
            message
            for message, (offset, acks) in self._acknowledged.items()
            if message not in self._committed and (acks == -1 or offset >= self._log_start)
        ]

    def acks_of(self, message: str) -> int:
        """Return the `acks` with which a message was acknowledged, or 0 if it was not."""
        return self._acknowledged.get(message, (0, 0))[1]

    @property
    def acknowledged(self) -> int:
        """The number of acknowledged messages."""
        return len(self._acknowledged)

    def facts(self) -> tuple[object, ...]:
        """Return the state that affects later verdicts, apart from the committed batches."""
        return (
            self._acknowledged,
            self._session,
            self._leaders,
            self._round,
            self._log_start,
            self._republished,
        )

    def forget_heights(self) -> None:
        """Forget the earlier high watermarks, so that later ones are not compared with them."""
        self._high.clear()

    def committed_messages(self) -> dict[str, int]:
        """Message → offset."""
        return dict(self._committed)


def judge(events: Iterable[Event]) -> list[Breach]:
    """Return the violations in a history, up to the default limit of `Judge`."""
    judging = Judge()
    for event in events:
        judging.take(event)
    return judging.breaches


def by_invariant(breaches: Iterable[Breach]) -> dict[str, int]:
    """Count the violations of each invariant."""
    counted: dict[str, int] = defaultdict(int)
    for breach in breaches:
        counted[breach.invariant] += 1
    return dict(sorted(counted.items()))
