"""Memoised replicas: each call is computed only once per state.

An exhaustive search makes the same call on the same replica state many times, with only the rest of
the partition differing. Here a process is the number of a state: its pickled files, replica and
unfinished disk work. Calls are looked up in a cache, and the real replica computes the misses.
States with equal fingerprints share a number.

A process's clock is fixed at `NOON`. To wake it, every time in its state is moved back by the
duration of its sleep. Its state and files therefore do not depend on how long it has run.
"""

import pickle
import pickletools
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from orderwire.base import Instant
from orderwire.broker.replication import effects as asked
from orderwire.broker.replication.replica import SyncWork
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId
from orderwire.trace.replication_events import Batch
from orderwire_lab.sim.faulty_storage import FaultyStorage
from orderwire_lab.sim.replication.broker import plain
from orderwire_lab.sim.replication.cluster import NOON, MakeReplica
from orderwire_lab.sim.replication.disk import main_log, messages_on
from orderwire_lab.sim.replication.fingerprint import TIMES_NS, StateReader, fingerprint


class Forgetful(Random):
    """An RNG that makes a power failure discard all unsynced data."""

    def random(self) -> float:
        """Return 0."""
        return 0.0


class Letter:
    """An interned message between replicas: equal messages share one instance."""

    __slots__ = ("epoch", "message", "number")

    def __init__(self, number: int, message: Any) -> None:
        self.number = number
        self.message = message
        self.epoch = getattr(message, "epoch", None)


class ProcessFacts(msgspec.Struct, frozen=True, gc=False):
    """The observable properties of one process state."""

    high_watermark: int
    takes_produce: bool
    serves_fetch: bool
    due: bool
    """Whether it has a deadline."""
    view: bool | None
    """True once it has received a view, and None before."""
    epoch: int
    start: int
    end: int
    held: tuple[Batch, ...]
    messages: frozenset[str]


class CachedMove(msgspec.Struct, frozen=True, gc=False):
    """The cached outcome of a call."""

    state: int
    effects: tuple[Any, ...]
    writes: int
    result: bool
    """Whether it returned something."""


class _ProcessState(msgspec.Struct):
    """A process's unpickled state."""

    storage: FaultyStorage
    replica: Any = None
    work: SyncWork | None = None


class Book:
    """The cache of all states, calls and messages seen so far."""

    def __init__(
        self, make_replica: MakeReplica, settings: ReplicationSettings, *, power: bool
    ) -> None:
        self._make = make_replica
        self._settings = settings
        self._power = power
        self._numbers: dict[bytes, int] = {}
        self._pickled: list[bytes] = []
        self.facts: list[ProcessFacts] = []
        self._moves: dict[tuple[Any, ...], CachedMove] = {}
        self._letters: dict[bytes, Letter] = {}

    @property
    def calls(self) -> int:
        """How many different calls were made."""
        return len(self._moves)

    def __len__(self) -> int:
        return len(self._pickled)

    def begin(self, who: BrokerId) -> int:
        """Return the state of a machine with an empty disk and no process."""
        return self._number(who, _ProcessState(FaultyStorage()))

    def move(self, who: BrokerId, state: int, name: str, *arguments: Any) -> CachedMove:
        """Return the outcome of a call, computing it unless it is cached."""
        key = (who, state, name, *arguments)
        found = self._moves.get(key)
        if found is None:
            found = self._moves[key] = self._compute(who, state, name, arguments)
        return found

    def _compute(
        self, who: BrokerId, state: int, name: str, arguments: tuple[Any, ...]
    ) -> CachedMove:
        life: _ProcessState = pickle.loads(self._pickled[state])
        before = life.storage.disk.writes
        result: Any = None
        replica, now = life.replica, NOON
        match name:
            case "start":
                life.replica = self._make(who, life.storage, self._settings, now)
            case "stop":
                life.replica = life.work = None
                if arguments[0]:
                    life.storage = life.storage.after_crash(Forgetful())
                    before = 0
            case "wake":
                due = replica.next_deadline()
                if due is not None and due > now:
                    life = pickle.loads(_shift_times_back(self._pickled[state], due - now))
                    before = life.storage.disk.writes
                result = life.replica.wake(now)
            case "begin_sync":
                life.work = replica.begin_sync(now)
                writes = life.storage.disk.writes - before
                return CachedMove(self._number(who, life), (), writes, life.work is not None)
            case "run":
                assert life.work is not None
                life.work.run()
            case "end_sync":
                work, life.work = life.work, None
                result = replica.end_sync(work, now, None)
            case "receive":
                source, letter = arguments
                result = replica.receive(source, letter.message, now)
            case "produce":
                token, connection, records, acks = arguments
                lent = bytearray(records)
                result = replica.produce(token, connection, memoryview(lent), acks, now)
                result = tuple(self._effect(each) for each in result)
                lent[:] = bytes(len(lent))
            case "forget":
                replica.forget(*arguments)
            case _:
                result = getattr(replica, name)(*arguments, now)
        effects = tuple(self._effect(each) for each in result or ())
        writes = life.storage.disk.writes - before
        return CachedMove(self._number(who, life), effects, writes, bool(result))

    def _effect(self, effect: Any) -> Any:
        if isinstance(effect, asked.Tell) and not isinstance(effect.message, Letter):
            message = plain(effect.message)
            read = fingerprint(StateReader(NOON, power=False).read(message))
            letter = self._letters.get(read)
            if letter is None:
                letter = self._letters[read] = Letter(len(self._letters), message)
            return asked.Tell(effect.to, letter)  # type: ignore[arg-type]
        return effect

    def _number(self, who: BrokerId, life: _ProcessState) -> int:
        reader = StateReader(NOON, power=self._power)
        parts = (life.storage.disk, life.replica, life.work)
        read = fingerprint((who, *(reader.read(each) for each in parts)))
        number = self._numbers.get(read)
        if number is None:
            number = self._numbers[read] = len(self._pickled)
            self._pickled.append(pickle.dumps(life, 5))
            self.facts.append(self._facts(life))
        return number

    @staticmethod
    def _facts(life: _ProcessState) -> ProcessFacts:
        replica, storage = life.replica, life.storage
        held, messages = main_log(storage), frozenset(messages_on(storage))
        if replica is None:
            return ProcessFacts(0, False, False, False, None, -1, 0, 0, held, messages)
        return ProcessFacts(
            replica.high_watermark,
            replica.takes_produce,
            replica.serves_fetch,
            replica.next_deadline() is not None,
            None if replica.view is None else True,
            replica.status().get("epoch", -1),
            replica.log.start_offset,
            replica.log.end_offset,
            held,
            messages,
        )

    def read_log(self, state: int, at: int, bytes_max: int, end: int) -> bytes:
        """Read batches from the log of this state, as a fetch does."""
        life: _ProcessState = pickle.loads(self._pickled[state])
        part = life.replica.log.read(at, bytes_max, end)
        assert isinstance(part, bytes), part
        return part


def _shift_times_back(pickled: bytes, ns: int) -> bytes:
    """Return the pickle with every time in it moved back by `ns`."""
    patched = bytearray(pickled)
    for code, value, at in pickletools.genops(pickled):
        if code.name == "LONG1" and isinstance(value, int) and value in TIMES_NS:
            assert at is not None
            patched[at + 2 : at + 2 + pickled[at + 1]] = (value - ns).to_bytes(
                pickled[at + 1], "little", signed=True
            )
    return bytes(patched)


class MemoisedProcess:
    """A memoised proxy for one broker's replica, log, sync work and storage."""

    def __init__(self, book: Book, who: BrokerId, state: int) -> None:
        self.book = book
        self.who = who
        self.state = state
        self.writes = 0
        self.crash_at_write: int | None = None

    def _call(self, name: str, *arguments: Any) -> tuple[Any, ...]:
        move = self.book.move(self.who, self.state, name, *arguments)
        self.state = move.state
        self.writes += move.writes
        return move.effects

    @property
    def _facts(self) -> ProcessFacts:
        return self.book.facts[self.state]

    # As storage and disk.

    @property
    def disk(self) -> "MemoisedProcess":
        """Where writes are counted."""
        return self

    def start(self) -> None:
        """Start the process."""
        self._call("start")

    def stop(self, power: bool) -> None:
        """Stop the process, by a power failure if `power` is true."""
        self._call("stop", power)

    # As a log.

    @property
    def log(self) -> "MemoisedProcess":
        """The main log."""
        return self

    @property
    def start_offset(self) -> int:
        """The log start offset."""
        return self._facts.start

    @property
    def end_offset(self) -> int:
        """The log end offset."""
        return self._facts.end

    def read(self, at: int, bytes_max: int, end: int) -> bytes:
        """Fetch batches."""
        return self.book.read_log(self.state, at, bytes_max, end)

    # As work.

    def run(self) -> None:
        """Write and sync."""
        self._call("run")

    # As a replica.

    @property
    def high_watermark(self) -> int:
        """The sync start plus 1."""
        return self._facts.high_watermark

    @property
    def view(self) -> bool | None:
        """True once the replica has received a view, and None before."""
        return self._facts.view

    @property
    def takes_produce(self) -> bool:
        """Whether `produce` would accept a batch now."""
        return self._facts.takes_produce

    @property
    def serves_fetch(self) -> bool:
        """Whether consumers may read here."""
        return self._facts.serves_fetch

    def next_deadline(self) -> Instant | None:
        """Return 0 if there is a deadline, else None. Its time is only in the pickled state."""
        return Instant(0) if self._facts.due else None

    def status(self) -> dict[str, Any]:
        """The epoch."""
        return {"epoch": self._facts.epoch}

    def begin_sync(self, _: Instant) -> "MemoisedProcess | None":
        """Collect what is not durable yet."""
        move = self.book.move(self.who, self.state, "begin_sync")
        self.state = move.state
        self.writes += move.writes
        return self if move.result else None

    def end_sync(self, *_: Any) -> tuple[Any, ...]:
        """Complete a sync whose work has run."""
        return self._call("end_sync")

    def receive(self, source: BrokerId, letter: Any, _: Instant) -> tuple[Any, ...]:
        """Handle a message from another replica."""
        return self._call("receive", source, letter)

    def produce(
        self, token: int, connection: int, records: memoryview, acks: int, _: Instant
    ) -> tuple[Any, ...]:
        """Handle a produce request."""
        return self._call("produce", token, connection, bytes(records), acks)

    def forget(self, token: int) -> None:
        """Abandon a request whose client has disconnected."""
        self._call("forget", token)

    def __getattr__(self, name: str) -> Callable[..., tuple[Any, ...]]:
        """Forward the other calls without their last argument, the time, which is always `NOON`."""
        if name not in _CALLS:
            raise AttributeError(name)
        return lambda *arguments: self._call(name, *arguments[:-1])


_CALLS = frozenset(
    {"viewed", "session_lost", "connected", "disconnected", "wanted", "start_moved", "locked"}
    | {"sync_end_seen", "wake"}
)
