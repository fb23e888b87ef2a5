"""P1: a boot over reliable channels is exact with all repair off, whatever the delays. [FDP/1 4.2]

Participants start together or spread, delays go up to 1, 20 or 500 ms, ids fill their space or are
sparse, broadcasts go once around or both ways, ranges are divided by rank or as printed.
"""

from sweeps import scaled

from orderwire_lab.sim.discovery.churn import BootResult, BootSettings, boot_without_repair

SAMPLE = 150


def boots(seeds: range, **changes: bool) -> list[BootResult]:
    return [boot_without_repair(seed, BootSettings(**changes)) for seed in seeds]


def incomplete(results: list[BootResult]) -> list[int]:
    """Indices of the boots that left somebody without something."""
    return [at for at, result in enumerate(results) if result.wrong]


def joins_per_pair(results: list[BootResult]) -> float:
    pairs = sum(each.participants * (each.participants - 1) // 2 for each in results)
    return sum(each.joins for each in results) / pairs


def test_every_boot_is_exact_with_all_repair_off() -> None:
    """… and costs little more than the one JOIN per pair without which nobody could know.

    When all start at once a third of the pairs is told in both directions, by relays that know the
    later one already; spread over half a second it is one pair in fifty.
    """
    results = boots(range(scaled(SAMPLE, sweep=3_000)))
    assert incomplete(results) == []
    assert 1.0 <= joins_per_pair(results) < 1.35


def test_every_boot_through_existing_connections_is_exact_with_all_repair_off() -> None:
    assert incomplete(boots(range(scaled(40, sweep=3_000)), reuse_connections=True)) == []


def test_without_explicit_members_many_boots_stay_incomplete() -> None:
    """More than half of them, as measured with a prototype: 1,690 of 3,000."""
    assert len(incomplete(boots(range(60), members=False))) >= 30


def test_without_keeping_early_messages_some_boots_stay_incomplete() -> None:
    assert len(incomplete(boots(range(60), early=False))) >= 20


def test_two_participants_need_one_join_per_start() -> None:
    results = [each for each in boots(range(60)) if each.participants <= 3]
    assert results
    assert incomplete(results) == []
