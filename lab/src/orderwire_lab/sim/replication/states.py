"""A partition's world with snapshot and restore, for exhaustive search.

A snapshot is small. It has the state numbers of the replicas (see `remembered`) and the checker,
and the state of the links, ZooKeeper and clients. [S004:5]
"""

import pickle
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, TypeAlias, cast

from orderwire.audit.replicated.invariants import Breach, Judge
from orderwire.base import Instant
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.trace import replication_events as told
from orderwire_lab.sim.replication.broker import SimBroker
from orderwire_lab.sim.replication.clients import WorldSettings
from orderwire_lab.sim.replication.cluster import MakeReplica, Step
from orderwire_lab.sim.replication.fingerprint import StateReader, fingerprint
from orderwire_lab.sim.replication.remembered import Book, MemoisedProcess, ProcessFacts
from orderwire_lab.sim.replication.world import ReplicationWorld

Frozen: TypeAlias = tuple[Any, ...]
"""A snapshot of the world."""


class Verdicts:
    """A memoised checker: its states are numbered, and its result for each event is cached."""

    def __init__(self) -> None:
        self._numbers: dict[bytes, int] = {}
        self._pickled: list[bytes] = []
        self._transitions: dict[tuple[int, told.Event], tuple[int, tuple[Breach, ...]]] = {}
        self._seen: dict[tuple[Any, ...], tuple[Breach, ...]] = {}
        self.ends: list[int] = []
        self.owed: list[tuple[tuple[str, int], ...]] = []
        """Per state: the acknowledged but uncommitted messages, with their `acks` settings."""
        self._number(Judge())

    def _number(self, judge: Judge) -> int:
        judge.breaches.clear()
        judge.forget_heights()
        reader = StateReader(0, power=False)
        read = fingerprint((reader.read(judge.truth), reader.read(judge.facts())))
        number = self._numbers.get(read)
        if number is None:
            number = self._numbers[read] = len(self._pickled)
            self._pickled.append(pickle.dumps(judge, 5))
            self.ends.append(judge.end)
            self.owed.append(tuple((each, judge.acks_of(each)) for each in judge.uncommitted()))
        return number

    def take(self, number: int, event: told.Event) -> tuple[int, tuple[Breach, ...]]:
        """Return the checker's state number after `event`, and the violations found."""
        key = (number, event)
        found = self._transitions.get(key)
        if found is None:
            judge: Judge = pickle.loads(self._pickled[number])
            judge.take(event)
            breaches = tuple(judge.breaches)
            found = self._transitions[key] = (self._number(judge), breaches)
        return found

    def look(self, number: int, key: Any, events: Callable[[], list[told.Event]]) -> list[Breach]:
        """Return the violations that the disk inspection `events` finds, cached under `key`."""
        found = self._seen.get((number, key))
        if found is None:
            judge: Judge = pickle.loads(self._pickled[number])
            for event in events():
                judge.take(event)
            found = self._seen[number, key] = tuple(judge.breaches)
        return list(found)


class SearchedWorld(ReplicationWorld):
    """A world that can be restored to an earlier state."""

    def __init__(
        self,
        make_replica: MakeReplica,
        settings: ReplicationSettings,
        world: WorldSettings,
        *,
        power: bool,
    ) -> None:
        self.book = Book(make_replica, settings, power=power)
        self.verdicts = Verdicts()
        self.verdict = 0
        self.breaches: list[Breach] = []
        self.acks_one_lost = False
        super().__init__(make_replica, settings, world, on_event=self._check_event)

    def _check_event(self, event: told.Event) -> None:
        self.verdict, breaches = self.verdicts.take(self.verdict, event)
        self.breaches += breaches

    # Memoised processes.

    def process(self, broker: SimBroker) -> MemoisedProcess:
        """Return the proxy for a broker's disk and process."""
        found: Any = broker.storage
        assert isinstance(found, MemoisedProcess)
        return found

    def facts(self, broker: SimBroker) -> ProcessFacts:
        """Return the observable properties of a broker's state."""
        return self.book.facts[self.process(broker).state]

    def start(self, who: int, found: str | None = None) -> None:
        """Start a process on its existing files. A search injects no corruption."""
        broker = self.brokers[who]
        storage: Any = broker.storage
        if not isinstance(storage, MemoisedProcess):
            storage = MemoisedProcess(self.book, broker.number, self.book.begin(broker.number))
            broker.storage = storage
        broker.life = 0
        process: Any = storage
        process.start()
        super().start(who)

    def _open(self, broker: SimBroker, now: Instant, found: str | None) -> BrokerReplica:
        process: Any = broker.storage
        return cast(BrokerReplica, process)

    def _stopped(self, broker: SimBroker, power: Random | None) -> None:
        self.process(broker).stop(power is not None)
        if power is not None:
            broker.power_failed = True
        self.offer("start", broker.number)

    def _wake(self, who: int, _: int) -> None:
        self.wake(who)

    # Checks.

    def seen(self) -> list[Breach]:
        """Return the violations in the disks' contents and in the offsets served to consumers."""
        isr = self.znodes.isr
        parts = tuple(
            (self.process(each).state, each.up, each.number in isr) for each in self.brokers
        )
        lost = self.power_failed or self.acks_one_lost
        found = self.verdicts.look(self.verdict, (parts, lost), lambda: self._observations(lost))
        end = self.verdicts.ends[self.verdict]
        for broker in self.brokers:
            facts = self.facts(broker)
            if broker.up and facts.serves_fetch and facts.high_watermark > end:
                said = (
                    f"{broker.number} serves up to {facts.high_watermark}; the committed offset "
                    f"is {end}"
                )
                found.append(Breach("I3", said))
        return found

    def _observations(self, lost: bool) -> list[told.Event]:
        events: list[told.Event] = []
        found: set[str] = set()
        for broker in self.brokers:
            facts = self.facts(broker)
            found |= facts.messages
            high = facts.high_watermark if broker.up else None
            in_sync = broker.number in self.znodes.isr
            events.append(told.Held(broker.number, in_sync, high, facts.held))
        events.append(told.OnDisk(frozenset(found), lost))
        return events

    @property
    def end(self) -> int:
        """The offset after the last committed record."""
        return self.verdicts.ends[self.verdict]

    @property
    def owed(self) -> bool:
        """Whether an acknowledged record is uncommitted, ignoring permitted acks=1 losses."""
        lost = self.power_failed or self.acks_one_lost
        return any(not (lost and acks == 1) for _, acks in self.verdicts.owed[self.verdict])

    # States.

    def freeze(self) -> Frozen:
        """Return a snapshot of the current state."""
        znodes = self.znodes
        return (
            self.verdict,
            tuple(
                (
                    self.process(each).state,
                    each.up,
                    each.session,
                    tuple(each.operations),
                    each.sync_wanted,
                    each.work is not None,
                    each.power_failed,
                    each.high_watermark,
                )
                for each in self.brokers
            ),
            (
                znodes.epoch,
                znodes.original,
                znodes.owner,
                znodes.isr,
                znodes.version,
                znodes.sync_start,
                znodes.sync_end,
                tuple(znodes.locks.items()),
                tuple(znodes.sessions.items()),
                znodes._session,
            ),
            tuple(
                (
                    each.next,
                    tuple(each.flight),
                    tuple(each.answers.items()),
                    each.broker,
                    each.recovering,
                    tuple(each.done.items()),
                    each.turns,
                    tuple(each.attempts),
                    each.connection,
                )
                for each in self.producers
            ),
            tuple(tuple(each) for each in self.queues.values()),
            frozenset(self.open),
            frozenset(self.believes),
            tuple(self.tokens.items()),
            tuple(self.pending),
        )

    def thaw(self, state: Frozen) -> None:
        """Restore a snapshot."""
        self.verdict, brokers, znode_state, producers, queues, opened, believes, tokens, pending = (
            state
        )
        self.breaches.clear()
        self.notes.clear()
        for broker, frozen in zip(self.brokers, brokers, strict=True):
            process = self.process(broker)
            process.state, up, broker.session, operations, wanted, works, failed, high = frozen
            broker.replica = process if up else None  # type: ignore[assignment]
            broker.operations = deque(operations)
            broker.views.clear()
            broker.sync_wanted = wanted
            broker.work = process if works else None
            broker.power_failed = failed
            broker.high_watermark = high
        znodes = self.znodes
        (
            znodes.epoch,
            znodes.original,
            znodes.owner,
            znodes.isr,
            znodes.version,
            znodes.sync_start,
            znodes.sync_end,
            locks,
            sessions,
            znodes._session,
        ) = znode_state
        znodes.locks = dict(locks)
        znodes.sessions = dict(sessions)
        for producer, frozen in zip(self.producers, producers, strict=True):
            (
                producer.next,
                flight,
                answers,
                producer.broker,
                producer.recovering,
                done,
                producer.turns,
                attempts,
                producer.connection,
            ) = frozen
            producer.flight = deque(flight)
            producer.answers = dict(answers)
            producer.done = dict(done)
            producer.attempts = list(attempts)
        for queue, letters in zip(self.queues.values(), queues, strict=True):
            if queue or letters:
                queue.clear()
                queue.extend(letters)
        self.open = set(opened)
        self.believes = set(believes)
        self.tokens = dict(tokens)
        self.pending = dict.fromkeys(pending)

    def key(self, state: Frozen, *more: int) -> bytes:
        """Return a snapshot's fingerprint, which ignores session ids."""
        verdict, brokers, znode_state, producers, queues, opened, believes, tokens, pending = state
        epoch, original, owner, isr, version, start, end, locks, sessions, _ = znode_state
        alive = {session for session, _ in sessions}
        read: list[Any] = [verdict, epoch, original, owner in alive, isr, version, start, end, more]
        read.append(tuple(sorted(broker for broker, _ in locks)))
        for number, up, session, operations, wanted, works, failed, _ in brokers:
            owns = session is not None and session == owner
            said = tuple(map(repr, operations))
            read.append((number, up, session in alive, owns, said, wanted, works, failed))
        for frozen, settings in zip(producers, self.world.producers, strict=True):
            at, flight, answers, broker, recovering, done, turns, *_ = frozen
            turn = turns % self.world.replicas if settings.any_replica else 0
            sent = tuple((each.number, each.token, each.broker) for each in flight)
            read.append((at, sent, repr(answers), broker, recovering, turn))
            read.append(tuple(batch for batch, _ in done))
        read += (tuple(each.number for each in queue) for queue in queues)
        read += (tuple(sorted(each)) for each in (opened, believes, tokens))
        read.append(tuple(sorted(_without_session_id(step, owner) for step in pending)))
        return fingerprint(tuple(read))


def _without_session_id(step: Step, owner: int | None) -> Step:
    """Replace a step's session id with whether it is the leader's session."""
    return (step[0], step[1], int(step[2] == owner)) if step[0] == "session_end" else step
