"""An unclean election keeps every record that a survivor knows to be committed."""

import msgspec
import pytest
from broker_harness.logs import batch
from broker_harness.replica_group import ReplicaGroup
from broker_harness.replicated_world import ALL, ID, World
from broker_harness.replication_cores import CORES

from orderwire.broker.log import LogAppended, Refused
from orderwire.broker.metadata.cluster import Question
from orderwire.broker.replica_manager.unclean_election import put_in_place
from orderwire.broker.replication.effects import Replace
from orderwire.broker.replication.settings import Mode
from orderwire.kafka.error_codes import ErrorCode


def survivor(epochs: str, high_watermark: int) -> World:
    """Return a broker outside the ISR. Each digit is the leader epoch of one record."""
    world = World(original=1)
    view = msgspec.structs.replace(world.cluster.of, original=None, isr=(7,))
    world.cluster.of = world.replica.view = view
    for epoch in epochs:
        world.replica.log.append(batch(b"v"), int(epoch), 0)
    world.replica.high_watermark = high_watermark
    return world


def elect(*survivors: World, response=lambda world, question, value: None):
    """Hold an election on the first broker. Return the winner, or the refusal."""
    holder, outcomes = survivors[0], []
    holder.cluster.alive = list(ALL[: len(survivors)])
    put_in_place(holder.broker, holder.broker.topics.get("t"), 0, outcomes.append)
    for to, question, index, value, done in holder.cluster.asks:
        peer = survivors[to]
        if (special := response(peer, question, value)) is not None:
            done(special)
        else:
            peer.broker.replicas.questions.answer(question, ID, index, value, done, peer.now)
    (outcome,) = [*outcomes, *(each.member for each in holder.cluster.replaced)]
    return outcome


@pytest.mark.parametrize(
    "logs",
    [
        pytest.param([("00000", 5), ("00000", 2)], id="equal logs"),
        pytest.param([("0000000", 1), ("00000", 5)], id="a longer log with the same records"),
        pytest.param([("0000022", 1), ("00000", 5)], id="a later log with the same records"),
        pytest.param([("00000", 5), ("002", 2)], id="a later log that is shorter"),
        pytest.param([("00000", 5), ("0022222", 2)], id="a later log with other records"),
        pytest.param([("000001", 0), ("00000", 5), ("0022222", 2)], id="neither extreme"),
        pytest.param([("002", 0), ("00000", 2), ("", 0)], id="uncommitted records do not count"),
    ],
)
def test_the_latest_log_with_all_known_commits_wins(logs):
    """The first log must win, whichever broker has it."""
    for winner in range(len(logs)):
        rotated = logs[-winner:] + logs[:-winner]
        assert elect(*(survivor(*log) for log in rotated)) == winner


def test_a_log_that_starts_above_the_known_commits_has_deleted_them():
    trimmed = survivor("0002222", 6)
    trimmed.replica.log.follow_start(5, 0)
    assert elect(survivor("000", 3), trimmed) == 1


@pytest.mark.parametrize(("epochs", "winner"), [("000000", 1), ("002", 0)])
def test_an_older_release_wins_unless_its_log_is_too_short(epochs, winner):
    def ignore_value(world, question, value):
        log = world.replica.log
        return log.epochs.latest if question is Question.EPOCH else log.end_offset

    assert elect(survivor("00000", 5), survivor(epochs, 0), response=ignore_value) == winner


@pytest.mark.parametrize("request_value", [0, 5], ids=["first request", "second request"])
def test_a_registered_broker_without_a_connection_is_not_passed_over(request_value):
    def unreachable(world, question, value):
        message = "the remote broker is unreachable"
        if (question, value) == (Question.EPOCH, request_value):
            return Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, message)
        return None

    refusal = elect(survivor("00000", 5), survivor("0000022", 1), response=unreachable)
    assert refusal.error is ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE
    assert "broker 1" in refusal.message


def test_a_log_that_is_being_repaired_is_not_passed_over():
    repairing = survivor("00000", 5)
    repairing.cluster.break_links = lambda: None
    repairing.broker.replicas.lost.repair(repairing.partition, "a batch is corrupt")
    assert "broker 1 is still opening" in elect(survivor("0", 1), repairing).message


@pytest.mark.parametrize("mode", list(Mode))
def test_the_winner_keeps_the_records_above_its_own_high_watermark(mode):
    group = ReplicaGroup(
        make=lambda me, storage, _, settings, now: CORES[mode](me, storage, settings, now),
        min_insync_replicas=1,
    )
    leader, (winner, informed) = group.original, group.others
    token = group.produce(b"acknowledged")
    while token not in group.answers:
        if waiting := [link for link, queue in group.queues.items() if queue]:
            group.deliver(*waiting[0])
        else:
            for each in group.ids:
                group.sync(each)
            group.pass_time(1, run=False)
    assert isinstance(group.answers[token], LogAppended)
    group.held.add((leader, winner))
    group.run()
    assert (group.at(winner).high_watermark, group.at(informed).high_watermark) == (0, 1)
    committed = group.log(informed)
    for each in (winner, informed):
        group.at(each).close()
        group.crash(each, known=True)
    group.produce(b"only on the leader")
    group.pass_time(9_000)
    group.crash(leader)
    for each in (winner, informed):
        group.start(each)
    view = group.znodes.view()
    assert group.znodes.replace(Replace(winner, view.version, view.epoch))
    group.refresh_views()
    group.pass_time(9_000)
    assert group.log(winner) == group.log(informed) == committed
    assert group.watermarks() == [1, 1]
