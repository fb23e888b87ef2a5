"""A voter takes part in only one lineage, so that two foundings cannot both have a majority."""

from orderwire.messaging.total.core.voting.messages import (
    Decided,
    Decision,
    Founding,
    Node,
    Prepare,
    VotedView,
)
from orderwire.messaging.total.core.voting.paxos import PaxosRegister, Votes

ANA, BEN, EVA = VOTERS = Node("ana", 1), Node("ben", 2), Node("eva", 3)
VIEW = VotedView(number=1, members=())


def decided(founder, version):
    return Decided(founder, Decision(Founding(1, founder.incarnation), version, VOTERS, VIEW))


def test_a_voter_stays_in_the_first_lineage_that_lists_it():
    register = PaxosRegister(Votes(BEN))
    register.receive(decided(ANA, 0))
    for version in 0, 5:
        register.receive(decided(EVA, version))
        assert register.slot == (ANA.incarnation, 0)
        assert register.receive(Prepare(EVA, (EVA.incarnation, version), (1, "eva"))) is None
    register.receive(decided(ANA, 1))
    assert register.slot == (ANA.incarnation, 1)


def test_a_node_without_a_vote_follows_a_lineage_that_has_had_a_majority():
    register = PaxosRegister(Votes(Node("ben", 4)))
    register.receive(decided(ANA, 0))
    assert register.decision is None
    register.receive(decided(EVA, 1))
    assert register.slot == (EVA.incarnation, 1)
