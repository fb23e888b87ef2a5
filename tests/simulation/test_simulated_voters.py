"""Groups with voters in the simulator, and their agreement in an exhaustive search."""

import pytest
from mutants import voting_mutants as mutants
from sweeps import swept

from orderwire.kernel import ms
from orderwire.research.sim.total.paxos_search import DISAGREEMENT, search
from orderwire.research.sim.total.voters import SESSION_NS, VoterGroup, random_faults


def started(seed=0, **options):
    group = VoterGroup(seed, **options)
    group.start(group.names)
    group.run(ms(2_000))
    return group


def by_role(group):
    """The relay's host, and then the other voters."""
    host = group.running["x"].service.view.host.name
    return [host, *(each for each in group.voters if each != host)]


def excluded(group):
    return {name: each.exclusions for name, each in group.running.items() if each.exclusions}


def lineages(group):
    return len({lineage for lineage, version in group.decisions if version})


def with_random_faults(seed, **options):
    group = VoterGroup(seed, *(("abcde", "x") if seed % 5 == 4 else ()), **options)
    random_faults(group, 25)
    return group


@pytest.mark.parametrize("seeds", [range(at, at + 20) for at in range(0, 1_000, 20)], ids=str)
def test_guarantees_hold_with_partitions_restarts_and_loss(seeds):
    decisions = deliveries = 0
    for seed in seeds:
        group = with_random_faults(seed)
        assert group.finish() == [], f"seed {seed}"
        decisions += len(group.decisions)
        deliveries += sum(map(len, group.logs.values()))
    assert decisions > 5 * len(seeds)
    assert deliveries > 300 * len(seeds)


@pytest.mark.parametrize("role", [0, 1, 3], ids=["host", "voter", "client"])
@pytest.mark.parametrize(("fault", "limit_ms"), [("kill", 1e3), ("freeze", 2e3), ("isolate", 2e3)])
def test_one_failure_pauses_the_others_briefly(fault, limit_ms, role):
    group = started()
    victim, since_ns = [*by_role(group), "x"][role], group.world.now_ns
    getattr(group, fault)(victim)
    group.run(ms(3_000))
    assert group.pause_ns(set(group.names) - {victim}, since_ns) < ms(limit_ms)
    assert group.finish() == []
    assert excluded(group) == ({} if fault == "kill" else {victim: 1})


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_each_voter_in_turn_fails_and_regains_its_vote(fault):
    group = started()
    for name in group.voters:
        getattr(group, fault)(name)
        group.run(2 * SESSION_NS)
        group.heal()
        group.start(name)
        group.run(ms(600))
    assert group.finish() == []
    assert lineages(group) == 1
    assert set(excluded(group)) <= set(group.voters)


def test_the_death_of_all_clients_and_a_voter_ends_no_other_member():
    group = started(clients="vwxyz")
    for name in "avwxyz":
        group.kill(name)
    since_ns = group.world.now_ns
    group.run(ms(2_000))
    assert group.pause_ns("bc", since_ns) < ms(1_000)
    assert excluded(group) == {}


def test_a_broken_link_between_two_voters_changes_the_view_once():
    group = started()
    (host, other, _), before = by_role(group), len(group.decisions)
    group.cut(host, other)
    group.cut(other, host)
    group.run(5 * SESSION_NS)
    assert len(group.decisions) == before + 1
    assert group.finish() == []
    assert excluded(group) == {other: 1}


@pytest.mark.parametrize("fault", ["freeze", "isolate"])
def test_an_outage_of_everything_excludes_no_member(fault):
    group = started()
    for name in group.names:
        getattr(group, fault)(name)
    group.run(5 * SESSION_NS)
    assert group.finish() == []
    assert excluded(group) == {}


def test_a_member_that_stays_cut_off_gives_up():
    group = started(voters="a", clients="x")
    group.isolate("x")
    group.run(ms(62_000))
    assert excluded(group) == {"x": 1}
    assert group.finish() == []


def test_founding_and_founding_again_need_all_voters():
    group = VoterGroup(0)
    group.start("abxy")
    group.run(3 * SESSION_NS)
    assert group.decisions == {}
    assert group.finish() == []
    for name in "ab":
        group.kill(name)
    group.start("a")
    before = len(group.decisions)
    group.run(3 * SESSION_NS)
    assert len(group.decisions) == before
    assert group.finish() == []
    assert (lineages(group), excluded(group)) == (2, dict.fromkeys("cxy", 1))


def test_a_minority_with_the_relay_delivers_nothing():
    def violations(seed, **options):
        group = started(seed, clients="x", **options)
        group.isolate([by_role(group)[0], "x"])
        group.run(ms(700))
        return [each[:2] for each in group.violations]

    seed = next(seed for seed in range(99) if "V3" in violations(seed, make_core=mutants.NoQuorum))
    assert violations(seed) == []


def test_a_reused_id_inherits_no_acknowledgements():
    broken = with_random_faults(71, make_core=mutants.InheritsAcknowledgements)
    assert "V2: the deliveries fit no total order" in broken.finish()
    assert with_random_faults(71).finish() == []


@pytest.mark.parametrize(("ballots", "restarts"), [(2, 2), *swept([(3, 1)])])
def test_three_voters_agree_in_every_interleaving(ballots, restarts):
    found = search(ballots=ballots, restarts=restarts)
    assert (found.complete, found.violations) == (True, {})
    assert found.states > 20_000


@pytest.mark.parametrize(
    "mutant", [mutants.KeepsItsVote, mutants.HidesItsValue, mutants.BreaksItsPromise]
)
def test_the_search_finds_a_broken_rule(mutant):
    assert DISAGREEMENT in search(ballots=2, restarts=1, kind=mutant).violations
