"""Groups with voters in the simulator, and their agreement in an exhaustive search."""

import pytest
from mutants import voting_mutants as mutants
from protocol_harness.paxos_search import DISAGREEMENT, TWO_LINEAGES, search
from protocol_harness.simulated_voters import SESSION_NS, VoterGroup, random_faults
from sweeps import swept

from orderwire.base import ms
from orderwire.messaging.total.core.voting.service import Fence, Outrank, RequestJoin, RequestLeave

SIZES = pytest.mark.parametrize("voters", ["abc", "abcde"])
DISKS = pytest.mark.parametrize("has_disks", [False, True], ids=["memory", "disks"])


def started(voters="abc", seed=0, **options):
    group = VoterGroup(seed, voters, **options)
    group.start(group.voters)
    group.run(ms(2_000))
    return group


def by_role(group):
    """The relay's host, and then the other voters."""
    host = max(
        (each.service.view for each in group.running.values()), key=lambda it: it.number
    ).host
    return host.name + "".join(each for each in group.voters if each != host.name)


def in_view(group, name):
    return "".join(sorted(each.node.name for each in group.running[name].service.view.admissions))


def excluded(group):
    return {name: each.exclusions for name, each in group.running.items() if each.exclusions}


def fenced(group):
    return "".join(sorted(name for name, each in group.running.items() if each.fencings))


def foundings(group):
    """The first number of each lineage that has had a majority."""
    return [each.founding.number for each in group.decisions.values() if each.version == 1]


def founding_of(group, name):
    return group.running[name].service.register.decision.founding


def pause_ms(group, names, duration_ms):
    since_ns = group.world.now_ns
    group.run(ms(duration_ms))
    return group.pause_ns(names, since_ns) / ms(1)


def kinds(violations):
    return {each[:2] for each in violations}


def with_random_faults(seed, **options):
    group = VoterGroup(seed, "abcde" if seed % 5 == 4 else "abc", has_disks=seed % 2, **options)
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
    assert deliveries > 200 * len(seeds)


@pytest.mark.parametrize("role", [0, 1], ids=["host", "voter"])
@pytest.mark.parametrize(("fault", "limit_ms"), [("kill", 600), ("freeze", 2e3), ("isolate", 2e3)])
def test_one_failure_pauses_the_others_briefly(fault, limit_ms, role):
    group = started()
    victim = by_role(group)[role]
    getattr(group, fault)(victim)
    assert pause_ms(group, set(group.voters) - {victim}, 3_000) < limit_ms
    assert group.finish() == []
    assert excluded(group) == ({} if fault == "kill" else {victim: 1})


@DISKS
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_each_voter_in_turn_fails_and_regains_its_vote(fault, has_disks):
    group = started(has_disks=has_disks)
    for name in group.voters:
        getattr(group, fault)(name)
        group.run(2 * SESSION_NS)
        group.heal()
        group.start(name)
        group.run(ms(600))
        assert in_view(group, name) == "abc"
    assert group.finish() == []
    assert foundings(group) == [1]


@pytest.mark.parametrize("fault", ["freeze", "isolate"])
def test_an_outage_of_everything_excludes_no_member(fault):
    group = started()
    for name in group.voters:
        getattr(group, fault)(name)
    group.run(5 * SESSION_NS)
    assert group.finish() == []
    assert excluded(group) == {}


def test_a_member_that_stays_cut_off_gives_up():
    group = started()
    group.isolate("c")
    group.run(ms(62_000))
    assert excluded(group) == {"c": 1}
    assert group.finish() == []


def test_a_minority_with_the_relay_delivers_nothing():
    def violations(seed, **options):
        group = started("abcde", seed, **options)
        group.isolate(by_role(group)[:2])
        group.run(ms(700))
        return kinds(group.violations)

    seed = next(seed for seed in range(99) if "V3" in violations(seed, make_core=mutants.NoQuorum))
    assert violations(seed) == set()


def test_a_reused_id_inherits_no_acknowledgements():
    broken = with_random_faults(74, make_core=mutants.InheritsAcknowledgements)
    assert "V2" in kinds(broken.finish())
    assert with_random_faults(74).finish() == []


# ------------------------------------------------------------------ the path of the data

BROKEN_PATHS = {
    "link": lambda group, host, other: (group.cut(host, other), group.cut(other, host)),
    "from the host": lambda group, host, other: group.cut(host, other),
    "to the host": lambda group, host, other: group.cut(other, host),
    "tunnelled link": lambda group, host, other: (group.wall(host, other), group.wall(other, host)),
    "tunnelled voter": lambda group, _, other: (
        group.wall(group.voters, other),
        group.wall(other, group.voters),
    ),
}


@SIZES
@pytest.mark.parametrize("path", BROKEN_PATHS)
def test_a_broken_path_to_the_relay_changes_the_view_once(path, voters):
    group = started(voters)
    (host, other, *rest), before = by_role(group), len(group.decisions)
    BROKEN_PATHS[path](group, host, other)
    assert pause_ms(group, [host, *rest], 6_000) < 2_000
    assert len(group.decisions) == before + 1
    assert group.finish() == []
    assert excluded(group) == {other: 1}


@SIZES
@pytest.mark.parametrize("role", [0, 1], ids=["host", "voter"])
def test_a_firewall_on_one_relay_excludes_no_member(role, voters):
    group = started(voters)
    walled = by_role(group)[role]
    group.wall(voters, walled)
    assert pause_ms(group, voters, 4_000) < (400 if role else 2_000)
    assert by_role(group)[0] != walled
    assert group.finish() == []
    assert excluded(group) == {}


def test_heartbeats_alone_would_keep_an_unreachable_relay():
    group = started(make_service=mutants.TrustsHeartbeats)
    group.wall(group.voters, by_role(group)[0])
    assert pause_ms(group, group.voters, 4_000) > 3_000


def stall(group, name):
    """Freeze a voter until it is excluded; return the sessions until it is readmitted."""
    group.freeze(name)
    group.run(ms(1_600))
    group.heal()
    group.run(ms(200))
    sessions = 0
    while name not in in_view(group, by_role(group)[0]):
        group.run(SESSION_NS)
        sessions += 1
    return sessions


def test_a_voter_that_keeps_failing_waits_ever_longer_and_is_forgiven():
    group = started()
    assert [stall(group, "c") for _ in range(5)] == [0, 1, 2, 4, 8]
    group.run(50 * SESSION_NS)
    assert stall(group, "c") == 0
    assert group.finish() == []


def test_a_voter_on_probation_is_admitted_when_the_majority_needs_it():
    group = started()
    for _ in range(4):
        stall(group, "c")
    group.freeze("c")
    group.run(ms(1_600))
    group.heal()
    group.run(SESSION_NS)
    assert in_view(group, "b") == "ab"
    group.kill("a")
    assert pause_ms(group, "b", 2_000) < 600
    assert in_view(group, "b") == "bc"


def test_a_voter_that_leaves_cleanly_is_always_readmitted_at_once():
    group = started()
    for name in "abc" * 4:
        process = group.running[name]
        process.core = None
        process.submit(RequestLeave())
        group.run(ms(100))
        process.submit(RequestJoin())
        group.run(ms(200))
        assert in_view(group, name) == "abc"


# ------------------------------------------------------------------ founding and fencing


def test_founding_and_founding_again_need_all_voters():
    group = VoterGroup(0)
    group.start("ab")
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
    assert (foundings(group), excluded(group), fenced(group)) == ([1, 2], {"c": 1}, "")


def replaced(names, **options):
    group = started(**options)
    for name in names:
        group.freeze(name)
    group.isolate(names)
    group.start(names.upper())
    group.run(4 * SESSION_NS)
    return group


def test_frozen_voters_that_were_replaced_are_fenced_when_they_wake():
    group = replaced("ab")
    assert founding_of(group, "c").ancestors == (founding_of(group, "a").lineage,)
    group.heal()
    assert pause_ms(group, "ABc", 2_000) < 400
    assert (fenced(group), foundings(group)) == ("ab", [1, 2])
    assert not any(group.running[name].service.register.is_acceptor for name in "ab")
    group.kill("A")
    group.run(SESSION_NS)
    assert group.running["a"].service.register.is_acceptor
    assert group.finish() == []


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_without_fencing_two_lineages_deliver(names):
    assert "V5" in kinds(replaced(names, make_service=mutants.IsNeverFenced).finish())


@pytest.mark.parametrize("seed", range(4))
def test_of_two_foundings_with_one_number_exactly_one_continues(seed):
    group = replaced("abc", seed=seed)
    old_wins = founding_of(group, "a").lineage > founding_of(group, "A").lineage
    group.heal()
    group.run(SESSION_NS)
    assert (fenced(group), foundings(group)) == ("ABC" if old_wins else "abc", [1, 1])
    assert group.finish() == []


@pytest.mark.parametrize(("winners", "losers"), [("abc", "ABC"), ("ABC", "abc")])
def test_the_founding_that_the_log_has_given_a_higher_number_continues(winners, losers):
    group = started()
    group.isolate("abc")
    group.start("ABC")
    group.run(SESSION_NS)
    group.running[winners[2]].submit(Outrank(7))
    group.run(SESSION_NS)
    assert [founding_of(group, name).number for name in winners] == [7, 7, 7]
    group.heal()
    group.run(SESSION_NS)
    assert fenced(group) == losers


@DISKS
def test_voters_that_the_log_has_fenced_all_stop_and_do_not_found_again(has_disks):
    group = started(has_disks=has_disks)
    lineage = founding_of(group, "c").lineage
    group.running["c"].submit(Fence(lineage + 1, "another lineage"))
    assert fenced(group) == ""
    group.running["c"].submit(Fence(lineage, "superseded"))
    group.run(5 * SESSION_NS)
    assert (fenced(group), foundings(group)) == ("abc", [1])
    assert not any(each.core for each in group.running.values())


# ------------------------------------------------------------------ disks


@pytest.mark.parametrize("majority", ["ab", "ac", "bc", "cde"])
def test_any_majority_resumes_after_a_power_cut(majority):
    group = started("abcde"[: 2 * len(majority) - 1], has_disks=True)
    group.running.clear()
    group.start(majority)
    group.run(2 * SESSION_NS)
    assert pause_ms(group, majority, 1_000) < 400
    assert group.finish() == []
    assert foundings(group) == [1]


@pytest.mark.parametrize("restarted", "ab")
def test_a_voter_restarts_while_another_is_dead(restarted):
    group = started(has_disks=True)
    group.kill("c")
    group.run(SESSION_NS)
    for _ in range(4):
        group.kill(restarted)
        group.start(restarted)
        assert pause_ms(group, "ab", 1_500) < 700
        assert group.running["a"].service.view.former == ()
    assert group.finish() == []


def test_without_syncs_a_power_cut_would_found_the_group_again():
    group = started(has_disks=True, make_service=mutants.SyncsNothing)
    group.running.clear()
    assert "V7" in kinds(group.finish())


@pytest.mark.parametrize(("voters", "lost", "new"), [("abc", "ab", "B"), ("abcde", "abd", "A")])
def test_only_a_command_founds_a_group_with_disks_again(voters, lost, new):
    group = started(voters, has_disks=True)
    group.isolate(lost)
    group.start(lost.upper())
    group.run(5 * SESSION_NS)
    assert foundings(group) == [1]
    for name in set(lost.upper()) - {new}:
        group.kill(name)
    group.found_again("c")
    group.run(2 * SESSION_NS)
    assert foundings(group) == [1, 2]
    assert pause_ms(group, ["c", new], 1_000) < 400
    assert group.finish() == []
    assert set(lost) - {new.lower()} <= set(fenced(group))
    assert foundings(group) == [1, 2]


@pytest.mark.parametrize("seed", [*range(4), *swept(range(4, 60))])
def test_the_command_at_two_survivors_leaves_one_group(seed):
    group = started("abcde", seed, has_disks=True)
    group.running.clear()
    group.found_again("d")
    group.found_again("e")
    group.start("ABC")
    assert group.finish() == []


@pytest.mark.parametrize("seed", [0, 1, 261, 343, *swept(range(2, 250))])
def test_the_command_recovers_a_group_after_any_loss_of_disks(seed):
    group = started("abcde" if seed % 3 == 0 else "abc", seed, has_disks=True)
    for _ in range(4):
        random_faults(group, 4)
        name = group.chance.choice(group.voters)
        group.kill(name)
        if group.chance.random() < 0.5:
            group.found_again(name)
        else:
            group.disks.pop(name, None)
    assert kinds(group.finish()) <= {"V4", "V7"}  # without any disk, they found by themselves
    group.violations.clear()
    group.found_again("b")
    assert group.finish() == []


@pytest.mark.parametrize("seed", range(5))
def test_the_command_admits_replacements_that_have_waited_in_the_old_lineage(seed):
    group = started(seed=seed, has_disks=True)
    for name in "ab":
        group.kill(name)
    group.start("AB")
    group.run(SESSION_NS)
    group.delay_max_ns = ms(100)
    group.found_again("c")
    assert group.finish() == []


def test_two_processes_with_clones_of_one_disk_do_not_share_its_vote():
    group = started(has_disks=True)
    cloned = group.running["c"].service.register.me
    group.disks["C"] = group.disks["c"]
    group.start("C")
    group.run(3 * SESSION_NS)
    assert group.running["c"].service.register.me != cloned
    assert group.finish() == []


# ------------------------------------------------------------------ every interleaving


@pytest.mark.parametrize(
    "bounds",
    [
        {"ballots": 2, "restarts": 2},
        {"ballots": 2, "restarts": 2, "has_disks": True},
        {"ballots": 2, "restarts": 1, "foundings": 1},
        *swept([{"ballots": 3, "restarts": 1}, {"ballots": 3, "restarts": 1, "has_disks": True}]),
    ],
    ids=str,
)
def test_three_voters_agree_in_every_interleaving(bounds):
    found = search(**bounds)
    assert (found.complete, found.violations) == (True, {})
    assert found.states > 10_000


@pytest.mark.parametrize(
    "mutant", [mutants.KeepsItsVote, mutants.HidesItsValue, mutants.BreaksItsPromise]
)
def test_the_search_finds_a_broken_rule(mutant):
    assert DISAGREEMENT in search(ballots=2, restarts=1, kind=mutant).violations


@pytest.mark.parametrize("mutant", [mutants.SyncsNoPromise, mutants.SyncsNoValue])
def test_the_search_finds_a_missing_sync(mutant):
    assert DISAGREEMENT in search(ballots=2, restarts=1, has_disks=True, kind=mutant).violations


def test_the_search_finds_a_vote_in_two_lineages():
    found = search(ballots=2, restarts=1, foundings=1, kind=mutants.ChangesItsLineage)
    assert TWO_LINEAGES in found.violations
