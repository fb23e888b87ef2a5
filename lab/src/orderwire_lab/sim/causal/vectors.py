"""Test vectors for causal order.

A vector is a JSON object with the processes, Δ, ε, clocks, and sends with their arrival times. For
each algorithm family, it lists what every process must deliver and discard, and at which tick.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from orderwire.audit.verdict import Verdict
from orderwire.base import GROUP_SIZE_MAX, members_of
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.jang_delta_codec import JangDeltaPdu
from orderwire_lab.oracles.causal import check_causal_order, check_delta_causal_order
from orderwire_lab.oracles.delta import (
    check_liveness,
    check_no_duplicates,
    check_no_needless_waiting,
)
from orderwire_lab.oracles.history import rebuild
from orderwire_lab.sim.causal.schedule import ReplayedSchedule, Schedule, ScheduledSend, replay
from orderwire_lab.sim.engine.vector_format import VectorError, read, without_remarks

EXACT = "exact"
"""The family of the algorithms that deliver as soon as the definition allows."""
BOUNDED = "maxcb-"
"""Prefix of the families that limit the dependencies per destination, as in `maxcb-paper:3`."""
TICKS_MAX = 1 << 60
"""Limit on every time in a scenario, so that timestamps fit the wire format."""


class VectorSend(
    msgspec.Struct, frozen=True, kw_only=True, rename={"sender": "from"}, forbid_unknown_fields=True
):
    """One message of a scenario."""

    id: str
    t: int
    sender: str
    to: list[str]
    arrive: dict[str, int | None] = {}
    before_arrivals: bool = False


class ProcessExpectation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One process's expected deliveries and discards: (message, local tick), in order."""

    deliver: list[tuple[str, int]] = []
    discard: list[tuple[str, int]] = []


class ExpectedTags(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    rename={"waits": "DC", "entries": "CI"},
    forbid_unknown_fields=True,
):
    """Expected ordering metadata when empty entries are sent. A None field is not checked."""

    waits: dict[str, list[tuple[str, str]]] | None = None
    """An omitted destination has an empty delivery condition."""
    entries: list[tuple[str, str, list[str]]] | None = None


class Violated(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The violations expected of a mutant."""

    safety: list[tuple[str, str, str]] = []
    """(process, message delivered too late, message delivered before it)."""
    safety_weak: list[tuple[str, str, str]] = []
    """Those that violate the definition of [S001] too."""
    live_late: list[tuple[str, str]] = []
    """(process, message delivered after its deadline)."""


class VectorScenario(msgspec.Struct, frozen=True, kw_only=True):
    """A scenario of causal order."""

    name: str = ""
    processes: list[str]
    delta: int | None
    sends: list[VectorSend]
    epsilon: int = 0
    clock_offset: dict[str, int] = {}
    timer_granularity: int = 1
    stamps: dict[str, int] = {}
    causal_past: dict[str, list[str]] = {}
    expect: dict[str, dict[str, ProcessExpectation]] = {}
    jang_tags: dict[str, ExpectedTags] = {}
    violated_by: dict[str, Violated] = {}
    source: str = ""
    about: str = ""


def read_scenario(raw: Mapping[str, Any]) -> VectorScenario:
    """Parse a scenario from a JSON object. Raises VectorError if it is invalid."""
    if "sends" not in raw:
        kind = raw.get("kind")
        what = f"kind {kind!r}" if kind is not None else f"keys {', '.join(sorted(raw)) or 'none'}"
        raise VectorError(f"unknown test vector format: {what}")
    scenario = read(without_remarks(raw), VectorScenario, "scenario")
    _check_names(scenario)
    return scenario


def _check_names(scenario: VectorScenario) -> None:
    """Reject a scenario with inconsistent names or out-of-range values."""
    processes = scenario.processes
    known = set(processes)
    if not processes or len(known) != len(processes):
        raise VectorError(f"processes {processes} must be non-empty and distinct")
    if len(processes) > GROUP_SIZE_MAX:
        raise VectorError(f"{len(processes)} processes, at most {GROUP_SIZE_MAX}")
    if scenario.timer_granularity < 1 or scenario.epsilon < 0:
        raise VectorError(
            f"timer_granularity {scenario.timer_granularity} or epsilon {scenario.epsilon}"
            " is out of range"
        )
    if scenario.delta is not None and scenario.delta < 1:
        raise VectorError(f"delta {scenario.delta} is not positive")
    ids: set[str] = set()
    for send in scenario.sends:
        if send.id in ids:
            raise VectorError(f"message {send.id!r} is sent twice")
        ids.add(send.id)
        named = {send.sender, *send.to, *send.arrive}
        if not named <= known:
            raise VectorError(
                f"message {send.id!r} names unknown processes {sorted(named - known)}"
            )
        others = set(send.to) - {send.sender}
        if not send.to or set(send.arrive) != others:
            raise VectorError(
                f"message {send.id!r} goes to {sorted(others)}, arrivals are given for "
                f"{sorted(send.arrive)}"
            )
        for process, at in send.arrive.items():
            if at is not None and at < send.t:
                raise VectorError(f"message {send.id!r} arrives at {process} before it is sent")
    if not set(scenario.clock_offset) <= known:
        raise VectorError(
            f"clock_offset names unknown processes {sorted(set(scenario.clock_offset) - known)}"
        )
    _check_ticks("delta", (scenario.delta,))
    _check_ticks("epsilon, timer_granularity", (scenario.epsilon, scenario.timer_granularity))
    _check_ticks("clock_offset", scenario.clock_offset.values())
    for send in scenario.sends:
        _check_ticks(f"message {send.id!r}", (send.t, *send.arrive.values()))
    for family in scenario.expect:
        _check_bound(family)


def _check_ticks(what: str, ticks: Iterable[int | None]) -> None:
    odd = [each for each in ticks if each is not None and abs(each) > TICKS_MAX]
    if odd:
        raise VectorError(f"{what}: {odd} ticks, at most {TICKS_MAX}")


def _check_bound(family: str) -> None:
    """Reject a family that lacks a required bound, or has one that it would ignore."""
    name, colon, bound = family.partition(":")
    if name.startswith(BOUNDED):
        if not (bound.isascii() and bound.isdecimal() and int(bound)):
            raise VectorError(f"expectation {family!r}: the bound must be a positive integer")
    elif colon and name in {entry.expectation for entry in ALGORITHMS.values()}:
        raise VectorError(f"expectation {family!r}: {name} takes no bound")


def schedule_of(scenario: VectorScenario) -> Schedule:
    """Return the scenario as a schedule: processes as numbers."""
    index = {name: at for at, name in enumerate(scenario.processes)}
    return Schedule(
        processes=len(scenario.processes),
        lifetime=scenario.delta,
        epsilon=scenario.epsilon,
        clock_offsets=tuple(scenario.clock_offset.get(name, 0) for name in scenario.processes),
        timer_granularity=scenario.timer_granularity,
        sends=tuple(
            ScheduledSend(
                id=send.id,
                at=send.t,
                sender=index[send.sender],
                to=tuple(sorted(index[name] for name in set(send.to))),
                arrive={index[name]: at for name, at in send.arrive.items()},
                before_arrivals=send.before_arrivals,
            )
            for send in scenario.sends
        ),
    )


def check_scenario(scenario: VectorScenario, entry: Algorithm, family: str) -> Iterator[str | None]:
    """Yield one result per check: None, or a description of the failure."""
    schedule = schedule_of(scenario)
    bound = family.partition(":")[2]
    options = {"max_cb": int(bound), "floor_cap": int(bound)} if bound else {}
    for empties in (False, True):
        replayed = replay(
            schedule, entry, run_id=scenario.name, send_empty_entries=empties, **options
        )
        yield from _check_deliveries(scenario, family, replayed)
        yield from _check_stamps(scenario, replayed)
        if family == EXACT:
            yield from _check_history(scenario, replayed)
        if not any(
            isinstance(pdu, JangDeltaPdu)
            for message in replayed.messages.values()
            for pdu in message.pdus.values()
        ):
            return
    yield from _check_tags(scenario, replayed)


def _check_deliveries(
    scenario: VectorScenario, family: str, replayed: ReplayedSchedule
) -> Iterator[str | None]:
    expected = scenario.expect.get(family)
    if expected is None:
        return
    for name in expected:
        if name not in scenario.processes:
            yield f"expectation for unknown process {name!r}"
    for index, name in enumerate(scenario.processes):
        wanted = expected.get(name, ProcessExpectation())
        for what, got, want in (
            ("delivers", replayed.delivered[index], wanted.deliver),
            ("discards", replayed.discarded[index], wanted.discard),
        ):
            yield None if got == want else f"{name} {what} {got}, expected {want}"


def _check_stamps(scenario: VectorScenario, replayed: ReplayedSchedule) -> Iterator[str | None]:
    for id_, stamp in scenario.stamps.items():
        message = replayed.messages.get(id_)
        got = None if message is None else message.stamp
        yield None if got == stamp else f"{id_} has timestamp {got}, expected {stamp}"


def _check_history(scenario: VectorScenario, replayed: ReplayedSchedule) -> Iterator[str | None]:
    """Compare causal pasts, and check the run with the oracles."""
    history = rebuild(replayed.events)
    for id_, past in scenario.causal_past.items():
        message = replayed.messages.get(id_)
        if message is None:
            yield f"causal_past names {id_!r}, which is not sent"
            continue
        known = history.past_of(history.by_key[message.sender, message.number])
        got = sorted(replayed.ids[other.key] for other in known)
        yield None if got == sorted(past) else f"{id_} has causal past {got}, expected {past}"
    slack = scenario.timer_granularity - 1
    for check in (
        check_causal_order(history),
        check_delta_causal_order(history),
        check_liveness(history, timer_slack_ns=slack),
        check_no_duplicates(history),
        check_no_needless_waiting(history, timer_slack_ns=slack),
    ):
        if check.verdict is Verdict.INVALID:
            first = check.violations[0]
            yield f"{check.id}: {first.why}, at process {scenario.processes[first.process]}"
        else:
            yield None


def _check_tags(scenario: VectorScenario, replayed: ReplayedSchedule) -> Iterator[str | None]:
    """Compare the DC and CI of every PDU with the expected sets."""
    names = scenario.processes
    # Use the PDUs' timestamps: the reported ones differ by a shift if a clock is negative.
    at_stamp = {
        (message.sender, pdu.stamp): message.id
        for message in replayed.messages.values()
        for pdu in message.pdus.values()
    }
    for id_, tags in scenario.jang_tags.items():
        message = replayed.messages.get(id_)
        if message is None:
            yield f"jang_tags name {id_!r}, which is not sent"
            continue
        copies = {names[process]: pdu for process, pdu in message.pdus.items()}
        for process in sorted(set(tags.waits or ()) - set(copies)):
            yield f"jang_tags of {id_} name {process!r}, which is not a destination"
        for process, pdu in copies.items():
            waits = {(names[k], at_stamp.get((k, wait), f"#{wait}")) for k, wait in pdu.waits}
            entries = {
                (
                    names[k],
                    at_stamp.get((k, stamp), f"#{stamp}"),
                    frozenset(names[p] for p in members_of(mask)),
                )
                for k, group in pdu.entries.items()
                for stamp, mask in group
            }
            yield _differing_tags(f"{id_} to {process}", tags, process, waits, entries)


def _differing_tags(
    copy: str,
    tags: ExpectedTags,
    process: str,
    waits: set[tuple[str, str]],
    entries: set[tuple[str, str, frozenset[str]]],
) -> str | None:
    """Describe how one PDU's ordering metadata differs from the expectation, or return None."""
    if tags.waits is not None:
        wanted = sorted(set(tags.waits.get(process, ())))
        if sorted(waits) != wanted:
            return f"{copy} has DC {sorted(waits)}, expected {wanted}"
    if tags.entries is not None:
        stated = {(k, m, frozenset(left)) for k, m, left in tags.entries}
        if entries != stated:
            return f"{copy} has CI {_shown(entries)}, expected {_shown(stated)}"
    return None


def _shown(entries: set[tuple[str, str, frozenset[str]]]) -> list[tuple[str, str, list[str]]]:
    return sorted((k, m, sorted(left)) for k, m, left in entries)
