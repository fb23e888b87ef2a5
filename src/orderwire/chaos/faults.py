"""Faults for a cluster of real processes. Each is injected, lasts a while, and is undone."""

import contextlib
import resource
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeAlias, get_args

import msgspec

from orderwire.aio.launch.cluster import ClusterProcess
from orderwire.chaos.disks.files import Kind, Scope, flip_bit
from orderwire.chaos.disks.rounds import DiskRounds
from orderwire.chaos.disks.syscalls import FAILED_WRITES, HUNG_SYNCS, NO_FREE_BLOCKS, tampering
from orderwire.chaos.metadata_loss import back_up, recover_once_stopped, replace_data
from orderwire.chaos.moves import Moves
from orderwire.chaos.wires import ZOOKEEPER, Wires, wire
from orderwire.demo.evidence import partition_folder, segments
from orderwire.trace.kafka_batches import batches_of

SLOW_SYNC_US = 150_000
"""The delay that a slow disk adds to each fdatasync."""
_HEADROOM_BYTES = 1_500
"""On a full disk, files can grow this far beyond the size of the topic's largest file."""


class Target(msgspec.Struct, frozen=True):
    """The cluster and its state at the start of a fault."""

    cluster: ClusterProcess
    wires: Wires
    folder: Path
    topic_id: str
    originals: Mapping[int, int]
    """The leader of each partition."""
    high_watermarks: Mapping[int, int]
    session_s: float
    draw: Random
    moves: Moves | None = None
    coordinators: Sequence[int] = ()
    """Leaders of the internal partitions that hold groups or transactions."""
    disks: DiskRounds | None = None

    @property
    def brokers(self) -> list[int]:
        """The ids of all brokers."""
        return list(range(len(self.cluster.brokers)))

    def some_original(self) -> int:
        """Return the leader of a random partition."""
        return self.originals[self.draw.choice(sorted(self.originals))]

    def some_secondary(self) -> int:
        """Return a random broker that does not lead the first partition."""
        first = self.originals[min(self.originals)]
        return self.draw.choice([each for each in self.brokers if each != first])

    def data(self, broker: int) -> list[Path]:
        """The folders of the topic's partitions at a broker."""
        return [
            partition_folder(self.folder / f"broker-{broker}", self.topic_id, each)
            for each in sorted(self.originals)
        ]


Fault: TypeAlias = Callable[[Target], Iterator[list[int]]]
"""A generator that injects the fault, yields the brokers that the others lose, and undoes it."""


def _kill(target: Target, *brokers: int) -> list[int]:
    for broker in brokers:
        target.cluster.brokers[broker].kill()
    return list(brokers)


def _restart(target: Target, brokers: Sequence[int]) -> None:
    def restart(broker: int) -> None:
        if not target.cluster.brokers[broker].is_running:
            target.cluster.restart(broker)
            target.wires.reopen(broker)

    with ThreadPoolExecutor(len(brokers)) as starters:
        list(starters.map(restart, brokers))


def _last(target: Target, least_s: float, most_s: float) -> None:
    time.sleep(target.draw.uniform(least_s, most_s))


def kill_original(target: Target) -> Iterator[list[int]]:
    """`kill -9` of a leader, which restarts before or after the failover."""
    gone = _kill(target, target.some_original())
    yield gone
    _last(target, 0, 2 * target.session_s)
    _restart(target, gone)


def kill_secondary(target: Target) -> Iterator[list[int]]:
    """`kill -9` of a broker that does not lead the first partition."""
    gone = _kill(target, target.some_secondary())
    yield gone
    _last(target, 0, 2 * target.session_s)
    _restart(target, gone)


def kill_all(target: Target) -> Iterator[list[int]]:
    """`kill -9` of all brokers, one right after the other."""
    gone = _kill(target, *target.draw.sample(target.brokers, len(target.brokers)))
    yield []
    _last(target, 0, 1)
    _restart(target, gone)


def kill_two(target: Target) -> Iterator[list[int]]:
    """`kill -9` of a leader, and of a second broker while the first is down."""
    first = target.some_original()
    gone = _kill(target, first)
    yield gone
    _last(target, 0.2, 1.5 * target.session_s)
    gone += _kill(target, target.draw.choice([each for each in target.brokers if each != first]))
    _last(target, 0, 1)
    _restart(target, target.draw.sample(gone, 2))


def stop_properly(target: Target) -> Iterator[list[int]]:
    """SIGTERM of a broker, then a restart."""
    broker = target.draw.choice(target.brokers)
    target.cluster.brokers[broker].stop()
    yield [broker]
    _last(target, 0, 1)
    _restart(target, [broker])


def freeze(target: Target) -> Iterator[list[int]]:
    """SIGSTOP of a leader for longer than its session timeout. SIGCONT then makes it a zombie."""
    broker = target.some_original()
    target.cluster.freeze(broker)
    try:
        yield [broker]
        _last(target, 1.2 * target.session_s, 2.5 * target.session_s)
    finally:
        target.cluster.thaw(broker)


def pause(target: Target) -> Iterator[list[int]]:
    """SIGSTOP of a broker for less than its session timeout."""
    broker = target.draw.choice(target.brokers)
    target.cluster.freeze(broker)
    try:
        yield []
        _last(target, 0.05, 0.6 * target.session_s)
    finally:
        target.cluster.thaw(broker)


def part(target: Target) -> Iterator[list[int]]:
    """One broker cannot reach the other brokers, but still reaches ZooKeeper."""
    broker = target.draw.choice(target.brokers)
    wires = [wire(broker, each) for each in target.brokers if each != broker]
    (target.wires.stall if target.draw.random() < 0.5 else target.wires.cut)(*wires)
    try:
        yield []
        _last(target, 0.2, 3)
    finally:
        target.wires.heal()


def part_pair(target: Target) -> Iterator[list[int]]:
    """Two brokers cannot reach each other. All other links work."""
    a, b = target.draw.sample(target.brokers, 2)
    (target.wires.stall if target.draw.random() < 0.5 else target.wires.cut)(wire(a, b))
    try:
        yield []
        _last(target, 0.2, 3)
    finally:
        target.wires.heal()


def isolate(target: Target) -> Iterator[list[int]]:
    """A leader reaches neither the other brokers nor ZooKeeper. Clients still reach it."""
    broker = target.some_original()
    ends = [each for each in target.brokers if each != broker]
    target.wires.stall(wire(broker, ZOOKEEPER), *(wire(broker, each) for each in ends))
    try:
        yield [broker]
        _last(target, 1.2 * target.session_s, 2.5 * target.session_s)
    finally:
        target.wires.heal()


def expire(target: Target) -> Iterator[list[int]]:
    """A leader's session expires, because only its link to ZooKeeper is stalled."""
    broker = target.some_original()
    target.wires.stall(wire(broker, ZOOKEEPER))
    try:
        yield [broker]
        _last(target, 1.2 * target.session_s, 2 * target.session_s)
    finally:
        target.wires.heal()


def zookeeper_restarts(target: Target) -> Iterator[list[int]]:
    """ZooKeeper is killed and restarts with its data."""
    server = target.cluster.server
    assert server is not None
    server.kill()
    yield []
    _last(target, 0, 1.5 * target.session_s)
    server.start()


def zookeeper_wiped(target: Target) -> Iterator[list[int]]:
    """ZooKeeper restarts empty. The brokers must stop; then the metadata is recovered."""
    yield from _lose_metadata(target, None)


def zookeeper_restored(target: Target) -> Iterator[list[int]]:
    """ZooKeeper restarts from a backup taken before a leader failed."""
    assert target.cluster.server is not None
    backup = back_up(target.cluster.server)
    gone = _kill(target, target.some_original())
    _last(target, 0, 2 * target.session_s)
    _restart(target, gone)
    yield from _lose_metadata(target, backup)


def _lose_metadata(target: Target, backup: Path | None) -> Iterator[list[int]]:
    assert target.cluster.server is not None
    replace_data(target.cluster.server, backup)
    yield []
    recover_once_stopped(target.cluster, target.folder)
    _restart(target, target.draw.sample(target.brokers, len(target.brokers)))


def full_disk(target: Target) -> Iterator[list[int]]:
    """Files cannot grow (RLIMIT_FSIZE), so the broker stops. It restarts without the limit."""
    broker = target.draw.choice(target.brokers)
    sizes = [
        path.stat().st_size
        for folder in target.data(broker)
        for path in folder.glob("*")
        if path.is_file()
    ]
    process = target.cluster.brokers[broker]
    assert hasattr(resource, "prlimit"), "`usable` excludes this fault on other systems"
    _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
    limit = max(sizes, default=0) + _HEADROOM_BYTES
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (limit, hard))
    yield []
    _last(target, 0.5, 2)
    with contextlib.suppress(ProcessLookupError):
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (hard, hard))
    if process.is_running:
        _last(target, 0.2, 0.4)
    _restart(target, [broker])


def slow_disk(target: Target) -> Iterator[list[int]]:
    """Each fdatasync of one broker is delayed by strace."""
    process = target.cluster.brokers[target.draw.choice(target.brokers)]
    with tampering(process.pid, f"fdatasync:delay_enter={SLOW_SYNC_US}"):
        yield []
        _last(target, 1, 3)


def hung_sync(target: Target) -> Iterator[list[int]]:
    """No sync of one broker returns. Writes must resume without it."""
    assert target.disks is not None
    yield []
    target.disks.stall([HUNG_SYNCS])


def no_space(target: Target) -> Iterator[list[int]]:
    """One broker's disk has no free block, and its writes may fail. Writes must resume."""
    assert target.disks is not None
    yield []
    target.disks.stall([NO_FREE_BLOCKS], [NO_FREE_BLOCKS, FAILED_WRITES])


def damaged_files(kind: Kind, scope: Scope, target: Target) -> Iterator[list[int]]:
    """A bit flips or a file is shortened, on one replica or on all."""
    assert target.disks is not None
    yield []
    target.disks.damage(kind, scope)


def flipped_bit(target: Target) -> Iterator[list[int]]:
    """One bit of a committed batch flips while its broker is down after a kill."""
    broker = target.draw.choice(target.brokers)
    gone = _kill(target, broker)
    yield gone
    places: list[tuple[Path, int, int]] = []
    for partition, folder in zip(sorted(target.originals), target.data(broker), strict=True):
        for path in segments(folder):
            for start, end, batch, _ in batches_of(path.read_bytes()):
                if batch.last < target.high_watermarks.get(partition, 0):
                    places.append((path, start, end))
    if places:
        path, start, end = target.draw.choice(places)
        flip_bit(path, target.draw.randrange(start, end), target.draw.randrange(8))
    _last(target, 0, target.session_s)
    _restart(target, gone)


def torn_tail(target: Target) -> Iterator[list[int]]:
    """The last write of a killed broker reached the disk only in part."""
    broker = target.draw.choice(target.brokers)
    gone = _kill(target, broker)
    yield gone
    for folder in target.data(broker):
        if not segments(folder):
            continue
        path = segments(folder)[-1]
        data = path.read_bytes()
        whole = list(batches_of(data))
        if whole:
            start, end, *_ = whole[-1]
            piece = bytearray(data[start:end])
            piece[:8] = (whole[-1][2].last + 1).to_bytes(8, "big")
            with path.open("ab") as file:
                file.write(piece[: target.draw.randrange(1, len(piece))])
    _last(target, 0, target.session_s)
    _restart(target, gone)


def kill_coordinator(target: Target) -> Iterator[list[int]]:
    """`kill -9` of a group or transaction coordinator, or of any leader if there is none."""
    gone = _kill(target, target.draw.choice(target.coordinators or [target.some_original()]))
    yield gone
    _last(target, 0, 2 * target.session_s)
    _restart(target, gone)


def move(target: Target) -> Iterator[list[int]]:
    """A few partitions each move one replica to the spare broker."""
    moves = target.moves
    assert moves is not None
    plan = moves.changed(moves.sample(), remove=1, add=1)
    moves.start(plan)
    yield []
    moves.finish(plan, "moved")


def move_and_kill(target: Target) -> Iterator[list[int]]:
    """A broker is killed during a move, which must still complete."""
    moves = target.moves
    assert moves is not None
    plan = moves.changed(moves.sample(), remove=1, add=1)
    with moves.disturbed(plan):
        moves.start(plan)
        _last(target, 0, 0.3)
        gone = _kill(target, target.draw.choice(target.brokers))
        yield gone
        _last(target, 0, 2 * target.session_s)
        _restart(target, gone)
        moves.finish(plan, "moved")


def move_and_cancel(target: Target) -> Iterator[list[int]]:
    """A move is cancelled while a new replica is cut off, or as it is about to complete."""
    moves = target.moves
    assert moves is not None
    before = moves.sample()
    plan = moves.changed(before, remove=1, add=1)
    place = min(plan)
    (new,) = {*plan[place]} - {*before[place]}
    with moves.disturbed(plan):
        if target.draw.random() < 0.7:
            target.wires.stall(*(wire(new, each) for each in target.brokers if each != new))
        try:
            moves.start(plan)
            yield []
            _last(target, 0, 0.5)
            moves.start(dict.fromkeys(plan))
        finally:
            target.wires.heal()
        moves.finish_cancelled(before, plan)


def resize(target: Target) -> Iterator[list[int]]:
    """The replication factor of a few partitions goes up or down by one, and back."""
    moves = target.moves
    assert moves is not None
    grow = target.draw.randrange(2)
    plan = moves.changed(moves.sample(), remove=1 - grow, add=grow)
    moves.start(plan)
    yield []
    moves.finish(plan, "resized")
    plan = moves.changed(plan, remove=grow, add=1 - grow)
    moves.start(plan)
    moves.finish(plan, "resized")


MOVES: Mapping[str, tuple[Fault, int]] = {
    "move": (move, 3),
    "move-kill": (move_and_kill, 4),
    "move-cancel": (move_and_cancel, 2),
    "resize": (resize, 2),
}
"""The faults that need a spare broker."""
DISKS: Mapping[str, tuple[Fault, int]] = {
    **{
        f"{kind}-{scope}": (partial(damaged_files, kind, scope), 2)
        for kind in get_args(Kind)
        for scope in get_args(Scope)
    },
    "no-space": (no_space, 2),
    "hung-sync": (hung_sync, 1),
}
"""The faults that are checked on a topic of their own."""
FAULTS: Mapping[str, tuple[Fault, int]] = {
    "kill-original": (kill_original, 6),
    "kill-secondary": (kill_secondary, 3),
    "kill-two": (kill_two, 2),
    "kill-all": (kill_all, 2),
    "stop": (stop_properly, 2),
    "freeze": (freeze, 3),
    "pause": (pause, 3),
    "part": (part, 3),
    "part-pair": (part_pair, 3),
    "isolate": (isolate, 3),
    "expire": (expire, 3),
    "zookeeper": (zookeeper_restarts, 2),
    "full-disk": (full_disk, 2),
    "slow-disk": (slow_disk, 2),
    "flipped-bit": (flipped_bit, 2),
    "torn-tail": (torn_tail, 2),
    "zookeeper-wiped": (zookeeper_wiped, 1),
    "zookeeper-restored": (zookeeper_restored, 1),
    "kill-coordinator": (kill_coordinator, 3),
    **MOVES,
    **DISKS,
}
"""Every fault by name, with its weight in the random choice."""


def unavailable(name: str) -> str | None:
    """Explain why this machine cannot inject a fault; None if it can."""
    if name in ("slow-disk", "no-space", "hung-sync") and not shutil.which("strace"):
        return f"{name} needs strace, which is missing: apt-get install strace"
    if name == "full-disk" and not hasattr(resource, "prlimit"):
        return "full-disk needs prlimit, which only Linux has"
    return None


def usable(names: Sequence[str]) -> tuple[str, ...]:
    """Return those of these faults that this machine can inject."""
    return tuple(each for each in names if unavailable(each) is None)


def drawn(draw: Random, names: Sequence[str]) -> str:
    """Choose a random fault by weight."""
    return draw.choices(names, [FAULTS[each][1] for each in names])[0]


@contextmanager
def befalling(name: str, target: Target) -> Iterator[list[int]]:
    """Inject a fault on entry, and undo it on exit."""
    steps = FAULTS[name][0](target)
    gone = next(steps)
    try:
        yield gone
    finally:
        assert next(steps, None) is None
