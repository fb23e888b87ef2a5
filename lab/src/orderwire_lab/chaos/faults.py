"""Faults for a cluster of real processes. Each is injected, lasts a while, and is undone."""

import contextlib
import resource
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeAlias, get_args

from orderwire.base import stream
from orderwire.demo.evidence import folder_name, partition_folder, segments
from orderwire.net.zookeeper.server import ManagedZookeeper
from orderwire.trace.kafka_batches import batches_of
from orderwire_lab.chaos.disks.deployment import DiskCluster
from orderwire_lab.chaos.disks.files import Kind, Scope, flip_bit
from orderwire_lab.chaos.disks.rounds import TRACED, DiskRounds
from orderwire_lab.chaos.disks.syscalls import strace_obstacle, tampering
from orderwire_lab.chaos.metadata_loss import back_up, recover_once_stopped, replace_data
from orderwire_lab.chaos.moves import Moves
from orderwire_lab.chaos.processes import suspended
from orderwire_lab.chaos.rounds import ChaosSettings
from orderwire_lab.chaos.wires import ZOOKEEPER, Wire, Wires, wire

TOPIC = "chaos"
_COORDINATED = ("__consumer_offsets", "__transaction_state")
SLOW_SYNC_US = 150_000
"""The delay that a slow disk adds to each fdatasync."""
_HEADROOM_BYTES = 1_500
"""On a full disk, files can grow this far beyond the size of the topic's largest file."""


class Target:
    """The cluster of a run, and its state at the start of a fault."""

    def __init__(
        self,
        cluster: DiskCluster,
        zookeeper: ManagedZookeeper,
        wires: Wires,
        settings: ChaosSettings,
    ) -> None:
        self.cluster = cluster
        self.zookeeper = zookeeper
        self.wires = wires
        self.session_s = settings.session_ms / 1_000
        self.draw = stream(settings.seed, "chaos/faults")
        self.moves = Moves(cluster.processes, cluster.status, self.draw)
        self.disks = DiskRounds(cluster, settings.seed)
        self.topic_id = folder_name(cluster.describe(TOPIC).topic_id)
        self._partitions = range(settings.partitions)
        self.originals: dict[int, int] = {}
        """The leader of each partition."""

    def survey(self) -> None:
        """Wait for full ISRs, and note the leaders."""
        status = self.cluster.status
        status.wait()
        self.originals = {at: status.newest((TOPIC, at))["original"] for at in self._partitions}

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
        data = self.cluster.processes.data(broker)
        return [partition_folder(data, self.topic_id, each) for each in self._partitions]


Fault: TypeAlias = Callable[[Target], list[int]]
"""Injects a fault and undoes it. It returns the brokers that the others lost meanwhile."""


def _kill(target: Target, *brokers: int) -> list[int]:
    target.cluster.halt(brokers, "killed")
    return list(brokers)


def _last(target: Target, least_s: float, most_s: float) -> None:
    time.sleep(target.draw.uniform(least_s, most_s))


def _crash(target: Target, broker: int) -> list[int]:
    """Kill a broker, and restart it before or after the failover."""
    gone = _kill(target, broker)
    _last(target, 0, 2 * target.session_s)
    target.cluster.restart(gone)
    return gone


def _wires_of(target: Target, broker: int) -> list[Wire]:
    """Return a broker's wires to the other brokers."""
    return [wire(broker, each) for each in target.brokers if each != broker]


def _separate(target: Target, *wires: Wire) -> None:
    (target.wires.stall if target.draw.random() < 0.5 else target.wires.cut)(*wires)
    _last(target, 0.2, 3)
    target.wires.heal()


def kill_original(target: Target) -> list[int]:
    """`kill -9` of a leader."""
    return _crash(target, target.some_original())


def kill_secondary(target: Target) -> list[int]:
    """`kill -9` of a broker that does not lead the first partition."""
    return _crash(target, target.some_secondary())


def kill_coordinator(target: Target) -> list[int]:
    """`kill -9` of a group or transaction coordinator, or of any leader if there is none."""
    status = target.cluster.status
    newest = map(status.newest, sorted(status.partitions))
    used = [
        one["original"] for one in newest if one["topic"] in _COORDINATED and one["high_watermark"]
    ]
    return _crash(target, target.draw.choice(used or [target.some_original()]))


def kill_all(target: Target) -> list[int]:
    """`kill -9` of all brokers, one right after the other."""
    gone = _kill(target, *target.draw.sample(target.brokers, len(target.brokers)))
    _last(target, 0, 1)
    target.cluster.restart(gone)
    return []


def kill_two(target: Target) -> list[int]:
    """`kill -9` of a leader, and of a second broker while the first is down."""
    first = target.some_original()
    gone = _kill(target, first)
    _last(target, 0.2, 1.5 * target.session_s)
    gone += _kill(target, target.draw.choice([each for each in target.brokers if each != first]))
    _last(target, 0, 1)
    target.cluster.restart(target.draw.sample(gone, 2))
    return gone


def stop_properly(target: Target) -> list[int]:
    """SIGTERM of a broker, then a restart."""
    gone = [target.draw.choice(target.brokers)]
    target.cluster.halt(gone, "stopped")
    _last(target, 0, 1)
    target.cluster.restart(gone)
    return gone


def freeze(target: Target) -> list[int]:
    """SIGSTOP of a leader for longer than its session timeout. SIGCONT then makes it a zombie."""
    broker = target.some_original()
    with suspended(target.cluster.brokers[broker].pid):
        _last(target, 1.2 * target.session_s, 2.5 * target.session_s)
    return [broker]


def pause(target: Target) -> list[int]:
    """SIGSTOP of a broker for less than its session timeout."""
    with suspended(target.draw.choice(target.cluster.brokers).pid):
        _last(target, 0.05, 0.6 * target.session_s)
    return []


def part(target: Target) -> list[int]:
    """One broker cannot reach the other brokers, but still reaches ZooKeeper."""
    _separate(target, *_wires_of(target, target.draw.choice(target.brokers)))
    return []


def part_pair(target: Target) -> list[int]:
    """Two brokers cannot reach each other. All other links work."""
    _separate(target, wire(*target.draw.sample(target.brokers, 2)))
    return []


def isolate(target: Target) -> list[int]:
    """A leader reaches neither the other brokers nor ZooKeeper. Clients still reach it."""
    broker = target.some_original()
    target.wires.stall(wire(broker, ZOOKEEPER), *_wires_of(target, broker))
    _last(target, 1.2 * target.session_s, 2.5 * target.session_s)
    target.wires.heal()
    return [broker]


def expire(target: Target) -> list[int]:
    """A leader's session expires, because only its link to ZooKeeper is stalled."""
    broker = target.some_original()
    target.wires.stall(wire(broker, ZOOKEEPER))
    _last(target, 1.2 * target.session_s, 2 * target.session_s)
    target.wires.heal()
    return [broker]


def zookeeper_restarts(target: Target) -> list[int]:
    """ZooKeeper is killed and restarts with its data."""
    target.zookeeper.kill()
    _last(target, 0, 1.5 * target.session_s)
    target.zookeeper.start()
    return []


def zookeeper_wiped(target: Target) -> list[int]:
    """ZooKeeper restarts empty. The brokers must stop; then the metadata is recovered."""
    _lose_metadata(target, None)
    return []


def zookeeper_restored(target: Target) -> list[int]:
    """ZooKeeper restarts from a backup taken before a leader failed."""
    backup = back_up(target.zookeeper)
    kill_original(target)
    _lose_metadata(target, backup)
    return []


def _lose_metadata(target: Target, backup: Path | None) -> None:
    replace_data(target.zookeeper, backup)
    recover_once_stopped(target.cluster.processes)
    target.cluster.restart(target.draw.sample(target.brokers, len(target.brokers)))


def full_disk(target: Target) -> list[int]:
    """Files cannot grow (RLIMIT_FSIZE), so the broker stops. It restarts without the limit."""
    broker = target.draw.choice(target.brokers)
    sizes = [
        path.stat().st_size
        for folder in target.data(broker)
        for path in folder.glob("*")
        if path.is_file()
    ]
    process = target.cluster.brokers[broker]
    assert hasattr(resource, "prlimit"), "`obstacle` excludes this fault on other systems"
    _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
    limit = max(sizes, default=0) + _HEADROOM_BYTES
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (limit, hard))
    _last(target, 0.5, 2)
    with contextlib.suppress(ProcessLookupError):
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (hard, hard))
    if process.is_running:
        _last(target, 0.2, 0.4)
    target.cluster.restart([broker])
    return []


def slow_disk(target: Target) -> list[int]:
    """Each fdatasync of one broker is delayed by strace."""
    process = target.draw.choice(target.cluster.brokers)
    with tampering(process.pid, f"fdatasync:delay_enter={SLOW_SYNC_US}"):
        _last(target, 1, 3)
    return []


def bad_disk(target: Target) -> list[int]:
    """A fault of the disks workload hits a topic of its own."""
    target.disks.inject()
    return []


def flipped_bit(target: Target) -> list[int]:
    """One bit of a committed batch flips while its broker is down after a kill."""
    broker = target.draw.choice(target.brokers)
    gone = _kill(target, broker)
    places: list[tuple[Path, int, int]] = []
    for partition, folder in enumerate(target.data(broker)):
        replicas = target.cluster.status.partitions[TOPIC, partition].values()
        committed = min(one["high_watermark"] for one in replicas)
        for path in segments(folder):
            for start, end, batch, _ in batches_of(path.read_bytes()):
                if batch.last < committed:
                    places.append((path, start, end))
    if places:
        path, start, end = target.draw.choice(places)
        flip_bit(path, target.draw.randrange(start, end), target.draw.randrange(8))
    _last(target, 0, target.session_s)
    target.cluster.restart(gone)
    return gone


def torn_tail(target: Target) -> list[int]:
    """The last write of a killed broker reached the disk only in part."""
    broker = target.draw.choice(target.brokers)
    gone = _kill(target, broker)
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
    target.cluster.restart(gone)
    return gone


def move(target: Target) -> list[int]:
    """A few partitions each move one replica to the spare broker."""
    moves = target.moves
    plan = moves.changed(moves.sample(), remove=1, add=1)
    moves.start(plan)
    moves.finish(plan, "moved")
    return []


def move_and_kill(target: Target) -> list[int]:
    """A broker is killed during a move, which must still complete."""
    moves = target.moves
    plan = moves.changed(moves.sample(), remove=1, add=1)
    with moves.disturbed(plan):
        moves.start(plan)
        _last(target, 0, 0.3)
        gone = _crash(target, target.draw.choice(target.brokers))
        moves.finish(plan, "moved")
    return gone


def move_and_cancel(target: Target) -> list[int]:
    """A move is cancelled while a new replica is cut off, or as it is about to complete."""
    moves = target.moves
    before = moves.sample()
    plan = moves.changed(before, remove=1, add=1)
    place = min(plan)
    (new,) = {*plan[place]} - {*before[place]}
    with moves.disturbed(plan):
        if target.draw.random() < 0.7:
            target.wires.stall(*_wires_of(target, new))
        try:
            moves.start(plan)
            _last(target, 0, 0.5)
            moves.start(dict.fromkeys(plan))
        finally:
            target.wires.heal()
        moves.finish_cancelled(before, plan)
    return []


def resize(target: Target) -> list[int]:
    """The replication factor of a few partitions goes up or down by one, and back."""
    moves = target.moves
    grow = target.draw.randrange(2)
    plan = moves.changed(moves.sample(), remove=1 - grow, add=grow)
    moves.start(plan)
    moves.finish(plan, "resized")
    plan = moves.changed(plan, remove=grow, add=1 - grow)
    moves.start(plan)
    moves.finish(plan, "resized")
    return []


MOVES: Mapping[str, tuple[Fault, int]] = {
    "move": (move, 3),
    "move-kill": (move_and_kill, 4),
    "move-cancel": (move_and_cancel, 2),
    "resize": (resize, 2),
}
"""The faults that need a spare broker."""
DISKS: Mapping[str, tuple[Fault, int]] = {
    **{f"{kind}-{scope}": (bad_disk, 2) for kind in get_args(Kind) for scope in get_args(Scope)},
    "no-space": (bad_disk, 2),
    "hung-sync": (bad_disk, 1),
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


def obstacle(name: str) -> str | None:
    """Explain why this machine cannot inject a fault; None if it can."""
    if name == "slow-disk" or name in TRACED:
        return strace_obstacle()
    if name == "full-disk" and not hasattr(resource, "prlimit"):
        return "it needs prlimit, which only Linux has"
    return None
