"""The steps of a partition reassignment, as pure functions.  [S004:4.9]

1. `start_moves` adds the target's brokers to the partition's replicas. They catch up and join the
   in-sync replicas (ISR) like any returning replica.
2. The leader (`Leadership`) then *switches*: it restricts the ISR to the target and writes the
   move's id with it. From then on only the target's brokers may join the ISR.
3. `finish_moves` removes the other brokers from the topic, and only then do they delete their logs.

Only step 3 removes replicas, so the ISR is always a subset of the replicas, even if a leader
switches to a target that has just been cancelled or replaced.

The leader switches without an unreachable broker of the origin only if as many replicas stay in
sync as the origin has now, and the switch does not take the ISR below `min.insync.replicas`. If the
ISR shrinks, it first pauses writes until everything is committed, including acks=1 records.
Cancelling or replacing a move starts another one with a higher id.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import Move, PartitionView


def target_error(
    topic: KafkaTopic, index: int, target: Sequence[int], eligible: Collection[int]
) -> str | None:
    """Explain why a partition cannot move to `target`. Only `eligible` brokers get new replicas."""
    members = topic.replicas[index]
    if not target or len({*target, *members}) > REPLICAS_MAX:
        return f"{len(target)} replicas; expected 1 to {REPLICAS_MAX}, including the current ones"
    if len(set(target)) != len(target):
        return f"replicas {list(target)} name a broker more than once"
    if unknown := sorted(set(target) - {*members, *eligible}):
        return (
            f"broker {unknown[0]} is offline, unknown or decommissioned; new replicas can be placed"
            f" on brokers {sorted(eligible)}"
        )
    return None


def start_moves(topic: KafkaTopic, targets: Mapping[int, Sequence[int] | None]) -> KafkaTopic:
    """Start or replace the moves of some partitions. A target of None cancels the move."""
    revision, replication = topic.revision + 1, topic.replication
    replicas, moves = list(topic.replicas), dict(topic.moves)
    for index, wanted in targets.items():
        current = moves.get(index)
        origin = replicas[index] if current is None else current.origin
        target = origin if wanted is None else tuple(wanted)
        if target == topic.target(index):
            continue
        moves[index] = Move(revision, origin, target)
        replicas[index] = tuple(dict.fromkeys((*target, *replicas[index])))
        if len(target) != len(origin):
            replication = 0  # An explicit replication factor is never topped up.
    if moves == topic.moves:
        return topic
    return topic.with_replicas(replicas, moves=moves, replication=replication)


def may_finish(view: PartitionView | None, move: Move) -> bool:
    """Whether the partition has switched to the move's target, and one of its brokers leads."""
    return view is not None and view.switched == move.id and view.original is not None


def finish_moves(topic: KafkaTopic, indexes: Iterable[int]) -> KafkaTopic:
    """Remove the old replicas of partitions for which `may_finish` holds."""
    replicas, moves = list(topic.replicas), dict(topic.moves)
    for index in indexes:
        replicas[index] = moves.pop(index).target
    return topic.with_replicas(replicas, moves=moves)


def merge_changes(base: KafkaTopic, ours: KafkaTopic, theirs: KafkaTopic) -> KafkaTopic | None:
    """Combine two concurrent changes of `base`, if one of them changed only the configuration."""
    for configured, other in ((ours, theirs), (theirs, ours)):
        if other.configs == base.configs and replace(configured, configs=base.configs) == base:
            return replace(other, configs=configured.configs)
    return None
