"""Every broker sends a client to the same lane, and clients take the lanes in turn."""

from collections import deque
from types import SimpleNamespace

from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import BrokerAddress, Question
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.lane_ranks import UNKNOWN, WAIT_NS, LaneRanks, lane_of
from orderwire.kafka.error_codes import ErrorCode

TOPIC = KafkaTopic("t", bytes(range(16)), 1, {}, ((0, 1, 2),))


class Brokers:
    def __init__(self):
        self.questions, self.unreachable, self.served = deque(), set(), []
        self.ranks = {}
        for me in range(3):
            self.start(me)

    def start(self, me):
        self.ranks[me] = LaneRanks(
            SimpleNamespace(
                me=me,
                brokers=lambda: [BrokerAddress(each, "", 0) for each in self.ranks],
                may_have_ended=lambda _: False,
                ask=lambda *question: self.questions.append(question),
            )
        )

    def request(self, at, client):
        if topics := self.ranks[at].unranked([TOPIC], client):
            self.ranks[at].resolve(topics, client, self.served.append, 0)

    def rank(self, at, client):
        self.request(at, client)
        while self.questions:
            to, question, topic, _, key, done = self.questions.popleft()
            peer = self.ranks[to]
            find = peer.known if question is Question.KNOWN_RANK else peer.allocate
            refused = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "unreachable")
            done(refused if to in self.unreachable else find(topic.topic_id, key))
        self.ranks[at].wake(0)
        assert self.ranks[at].next_deadline() is None
        return self.ranks[at].known(TOPIC.topic_id, client)


def test_concurrent_clients_get_consecutive_ranks_at_every_broker():
    brokers = Brokers()
    for client in range(6):
        for at in (2, 1):
            brokers.request(at, client)
    assert [[brokers.rank(at, each) for each in range(6)] for at in range(3)] == [[*range(6)]] * 3


def test_a_rank_survives_the_restart_of_the_allocating_broker():
    brokers = Brokers()
    assert [brokers.rank(2, client) for client in (7, 8)] == [0, 1]
    brokers.start(0)
    assert [brokers.rank(1, 8), brokers.rank(0, 8), brokers.rank(1, 9)] == [1, 1, 2]


def test_no_rank_is_allocated_while_a_broker_that_may_know_one_is_unreachable():
    brokers = Brokers()
    brokers.unreachable = {2}
    assert brokers.rank(0, 7) == UNKNOWN
    assert brokers.served == [0]
    del brokers.ranks[2]
    assert brokers.rank(0, 7) == 0


def test_a_request_is_served_when_a_broker_does_not_respond():
    brokers = Brokers()
    brokers.request(0, 7)
    assert brokers.ranks[0].next_deadline() == WAIT_NS
    brokers.ranks[0].wake(WAIT_NS)
    assert brokers.served == [WAIT_NS]


def test_only_the_clients_of_a_failed_replica_move_and_they_spread():
    assert [lane_of(rank, (2, 0, 1), (0, 1, 2)) for rank in range(6)] == [2, 0, 1, 2, 0, 1]
    assert [lane_of(rank, (2, 0, 1), (1, 2)) for rank in range(6)] == [2, 1, 1, 2, 2, 1]
