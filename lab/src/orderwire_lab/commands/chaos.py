"""`orderwire chaos`: real brokers or participants under seeded faults, and an audit."""

import shutil
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from orderwire.audit.replicated.audit import HistoryReport, audit_table
from orderwire.audit.replicated.history import Key, table_of, write_history
from orderwire.audit.verdict import Verdict
from orderwire.base import OrderwireError
from orderwire.broker.replication.settings import Mode
from orderwire.cli.audit.replication import audit_history, print_history
from orderwire.cli.shell.help import OWN, SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, progress
from orderwire.trace.replication_events import Event
from orderwire_lab.chaos.disks import run as disks
from orderwire_lab.chaos.edge import plan as edge_plan
from orderwire_lab.chaos.edge import run as edge
from orderwire_lab.chaos.faults import FAULTS, TOPIC
from orderwire_lab.chaos.pubsub import plan
from orderwire_lab.chaos.pubsub import run as pubsub
from orderwire_lab.chaos.pubsub.checker import RULES
from orderwire_lab.chaos.rounds import ChaosSettings, RoundResult, WorkloadRun
from orderwire_lab.chaos.run import ChaosResult, ChaosRun

HISTORY = "history.parquet"
_STANDALONE = "standalone"
_SHOWN_PER_ROUND = 10
_OWN_OPTIONS = {
    "broker": "mode partitions session_ms compaction transactions pause_ms history engine master"
    " first_round",
    "pubsub": "encryption first_round",
    "edge": "first_round parallel",
    "disks": "mode session_ms first_round",
}
_FAULTS = {
    "broker": tuple(FAULTS),
    "pubsub": plan.FAULTS,
    "edge": edge_plan.FAULTS,
    "disks": tuple(disks.FAULTS),
}
_CHECKING_EACH_ROUND = {
    "pubsub": (pubsub.play, tuple(RULES)),
    "edge": (edge.play, edge.RULES),
    "disks": (disks.play, disks.RULES),
}


@click.command(
    epilog="Example:  orderwire chaos --mode active-active --rounds 20 --seed 7",
    cls=SectionedCommand,
    sections={OWN: "--seed --partitions"},
)
@click.option(
    "--workload",
    default="broker",
    show_default=True,
    type=click.Choice(list(_OWN_OPTIONS)),
    help="Test Kafka clients and replication (broker), participants (pubsub), the way from "
    "devices through bridges to tables (edge), or damaged logs and their repair (disks).",
)
@click.option(
    "--encryption",
    default="both",
    show_default=True,
    type=click.Choice(["both", "on", "off"]),
    help="pubsub: with both, even rounds are encrypted and run alongside the odd ones.",
)
@click.option(
    "--first-round",
    default=1,
    show_default=True,
    type=click.IntRange(1),
    help="Number of the first round, to repeat a round of an earlier run. With the broker "
    "workload, also give that round's --fault.",
)
@click.option(
    "--parallel",
    default=1,
    show_default=True,
    type=click.IntRange(1, 16),
    help="edge: rounds that run at the same time. They share the broker and the ingest.",
)
@click.option(
    "--mode",
    default=Mode.ACTIVE_ACTIVE.value,
    show_default=True,
    type=click.Choice([*(mode.value for mode in Mode), _STANDALONE]),
    help="Replication mode to test. Only the disks workload takes standalone.",
)
@click.option(
    "--rounds",
    default=20,
    show_default=True,
    type=click.IntRange(1),
    help="Number of fault-injection rounds.",
)
@click.option("--seed", default=1, show_default=True, help="Random seed for faults and messages.")
@click.option(
    "--partitions",
    default=3,
    show_default=True,
    type=click.IntRange(1, 64),
    help="Number of partitions in the test topic.",
)
@click.option(
    "--session-ms",
    default=1_500,
    show_default=True,
    type=click.IntRange(1_000),
    help="ZooKeeper session timeout of the brokers.",
)
@click.option(
    "--fault",
    multiple=True,
    type=click.Choice(list(dict.fromkeys(chain(*_FAULTS.values())))),
    help="Inject only this kind of fault. Repeatable.",
)
@click.option(
    "--compaction/--no-compaction",
    default=True,
    show_default=True,
    help="Also write keys and tombstones to a compacted topic.",
)
@click.option(
    "--transactions/--no-transactions",
    default=None,
    help="Also run transactions. On by default in active-standby, the only mode that has them.",
)
@click.option(
    "--pause-ms",
    default=30,
    show_default=True,
    type=click.IntRange(1, 1_000),
    help="Mean pause between a plain producer's bursts. Longer pauses keep the history small.",
)
@click.option(
    "--seconds",
    default=3_600.0,
    show_default=True,
    help="Start no new round after this many seconds.",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep broker data, logs and the history in this empty directory.",
)
@click.option(
    "--history",
    is_flag=True,
    help="Also record the history in a topic, audit it, and require the same verdicts as from the "
    "history files.",
)
@click.option(
    "--engine",
    type=click.Choice(["local", "spark"]),
    default="spark",
    show_default=True,
    help="Run the audit in this process (local) or on Spark.",
)
@click.option("--master", default="local[2]", show_default=True, help="Spark master URL.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def command(
    workload: str,
    mode: str,
    fault: tuple[str, ...],
    transactions: bool | None,
    seconds: float,
    data: Path | None,
    engine: str,
    master: str,
    as_json: bool,
    **options: Any,
) -> None:
    """Inject random faults into a cluster and audit the result.

    The broker workload has three brokers, and a spare one if the faults include reassignments.
    Producers (with and without idempotence, acks=1 and acks=all, keyed, transactional) and
    consumers record their responses. The audit checks these and the brokers' files against the
    guarantees. The faults slow-disk, hung-sync and no-space need strace. The corrupt-* and
    shorten-* faults damage one replica, or all of them at different batches or at the same one.

    The pubsub workload has four participants under `orderwire up --replicas 3`, with every order
    and durability, and request/reply. It checks what they wrote, read and were notified of. Its
    network faults need root and are skipped otherwise.

    The edge workload has a ROS 2 robot and an MQTT plant, their bridges, a broker and an ingest. It
    compares what was published with the tables, the bridges' counts and `lake gaps`. Wrong clocks
    are simulated inside the bridges. It needs root, Mosquitto and the extras mqtt and ros2.

    The disks workload damages plain, compacted, transactional and internal topics, and runs
    `orderwire log repair`. It checks what a read_committed consumer and consumer groups see.

    Exit status: 0 if valid, 1 otherwise.
    """
    _check_options(workload, fault, data)
    if workload == "broker" and mode == _STANDALONE:
        raise click.UsageError("--mode standalone needs --workload disks")
    if transactions and Mode(mode) is not Mode.ACTIVE_STANDBY:
        raise click.UsageError(f"{mode} has no transactions; use --mode active-standby")
    if workload != "broker" or not fault:
        fault = tuple(each for each in _FAULTS[workload] if each in fault or not fault)
    options |= {"is_standalone": True} if mode == _STANDALONE else {"mode": Mode(mode)}
    settings = ChaosSettings(
        faults=fault, seconds_max=seconds, transactions=transactions is not False, **options
    )
    if workload != "broker":
        _run_rounds(workload, settings, data, as_json=as_json)
        return
    with ExitStack() as stack:
        folder = data
        if folder is None:
            scratch = tempfile.TemporaryDirectory(prefix="orderwire-chaos-")
            folder = Path(stack.enter_context(scratch))
        began = time.monotonic()
        try:
            result = ChaosRun(settings, folder, progress).run()
        except (OrderwireError, OSError) as error:
            raise click.ClickException(str(error)) from error
        lasted_s = time.monotonic() - began
        run_id = f"chaos/{mode}/{settings.seed}"
        path = folder / HISTORY
        told_of = result.histories if result.written is None else result.written
        write_history(path, _keyed(run_id, told_of))
        report = audit_history(path, engine, master, None)
        odd = list(result.odd)
        if result.written is not None:
            files = audit_table(table_of(_keyed(run_id, result.histories)))
            odd += differing(report, files)
        told = summary(msgspec.structs.replace(result, odd=odd), report, lasted_s)
    if as_json:
        emit_json(told)
    else:
        print_history(report)
        for line in lines(told):
            emit(line)
    if told["verdict"] is not Verdict.VALID:
        sys.exit(EXIT_FAILED)


def _check_options(workload: str, faults: tuple[str, ...], data: Path | None) -> None:
    context = click.get_current_context()
    for other, names in _OWN_OPTIONS.items():
        for name in names.split():
            given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
            if given and name not in _OWN_OPTIONS[workload].split():
                raise click.UsageError(f"--{name.replace('_', '-')} needs --workload {other}")
    known = _FAULTS[workload]
    for fault in faults:
        if fault not in known:
            raise click.UsageError(
                f"the {workload} workload has no fault {fault}; choose from {', '.join(known)}"
            )
    if data is not None and data.exists() and any(data.iterdir()):
        raise click.UsageError(f"--data {data} is not empty")


def _keyed(run_id: str, histories: Mapping[int, list[Event]]) -> dict[Key, list[Event]]:
    return {(run_id, TOPIC, each): events for each, events in histories.items()}


def differing(topic: HistoryReport, files: HistoryReport) -> list[str]:
    """Describe each check whose verdict differs between the history topic and the files."""
    return [
        f"{one.id} is {one.verdict.value} by the brokers' topic, {other.verdict.value} by their"
        " files"
        for one, other in zip(topic.checks, files.checks, strict=True)
        if one.verdict is not other.verdict
    ]


def summary(result: ChaosResult, report: HistoryReport, lasted_s: float) -> dict[str, Any]:
    """Return the command's JSON result."""
    gaps = [gap for each in result.rounds for gap in each.gaps_s]
    waits = [wait for each in result.rounds for wait in each.waits_s]
    verdict = report.verdict
    if result.odd and verdict is Verdict.VALID:
        verdict = Verdict.UNKNOWN
    return {
        "verdict": Verdict.INVALID if result.violations else verdict,
        "checks": report.checks,
        "violations": [each._asdict() for each in result.violations],
        "partitions": report.partitions,
        "rounds": len(result.rounds),
        "faults": dict(Counter(each.fault for each in result.rounds)),
        "seconds": round(lasted_s, 1),
        "sent": result.sent,
        "acknowledged": result.acknowledged,
        "consumed": result.consumed,
        "failover_s": _of(gaps),
        "failover_with_session_s": _of(waits),
        "whole_again_s": _of([each.healed_s for each in result.rounds]),
        "exercised": result.exercised,
        "odd": result.odd,
    }


def _of(values: list[float]) -> dict[str, Any]:
    if not values:
        return {"count": 0}
    return {
        "count": len(values),
        "median": round(statistics.median(values), 3),
        "max": round(max(values), 3),
    }


def lines(told: dict[str, Any]) -> list[str]:
    """Format a `summary` as the lines that follow the verdict table."""
    faults = ", ".join(f"{count} {name}" for name, count in sorted(told["faults"].items()))
    found = [
        f"{told['rounds']} rounds in {told['seconds']} s: {faults}",
        f"{told['sent']} messages sent, {told['acknowledged']} acknowledged,"
        f" {told['consumed']} consumed",
    ]
    for feature, counts in told.get("exercised", {}).items():
        listed = (
            f"{count} {name.replace('acks_one', 'acks=1').replace('_', ' ')}"
            for name, count in counts.items()
        )
        found.append(f"{feature}: {', '.join(listed)}")
    for name, what in (
        ("failover_s", "acknowledgement gap after a failover, excluding session expiry"),
        ("failover_with_session_s", "acknowledgement gap including session expiry"),
        ("whole_again_s", "time from the end of a fault to a full ISR"),
    ):
        of = told[name]
        if of["count"]:
            found.append(f"{what}: median {of['median']} s, longest {of['max']} s ({of['count']})")
    found += [f"anomaly: {each}" for each in told["odd"]]
    violations = told.get("violations", ())
    found += ["round {round} ({fault}), {rule}: {text}".format(**each) for each in violations]
    if violations:
        repeat = "--fault {fault} --first-round {round} --rounds 1".format(**violations[0])
        found += [f"to repeat a round, use: {repeat}", "with these violations, the run is INVALID"]
    elif told["odd"]:
        found.append(f"with these anomalies, the run is {told['verdict'].value}")
    return found


def _run_rounds(
    workload: str, settings: ChaosSettings, data: Path | None, *, as_json: bool
) -> None:
    """Run a workload that checks each round. Without `data`, a valid run keeps no files."""
    folder = data or Path(tempfile.mkdtemp(prefix="orderwire-chaos-"))
    began = time.monotonic()
    keep = data is not None
    play, rules = _CHECKING_EACH_ROUND[workload]
    result = WorkloadRun[RoundResult](settings, folder, progress)
    try:
        play(result)
        result.rounds.sort(key=lambda each: each.number)
        invalid = [each for each in result.rounds if each.violations]
        verdict = Verdict.INVALID if invalid else Verdict.UNKNOWN if result.odd else Verdict.VALID
        keep |= verdict is not Verdict.VALID
    except (OrderwireError, OSError) as error:
        raise click.ClickException(str(error)) from error
    finally:
        if not keep:
            shutil.rmtree(folder)
    seconds = round(time.monotonic() - began, 1)
    faults = Counter(fault.kind for each in result.rounds for fault in each.faults)
    counts: Counter[str] = Counter()
    for each in result.rounds:
        counts.update(each.counts)
    if as_json:
        violations = [
            {"round": each.number, "rule": rule, "text": text}
            for each in invalid
            for rule, text in each.violations
        ]
        emit_json(
            {
                "verdict": verdict,
                "rules": list(rules),
                "violations": violations,
                "rounds": len(result.rounds),
                "encrypted_rounds": sum(each.encrypted for each in result.rounds),
                "faults": faults,
                "skipped": result.skipped,
                "seconds": seconds,
                "exercised": counts,
                "odd": result.odd,
                "data": str(folder) if keep else None,
            }
        )
    else:
        for each in invalid:
            for rule, text in each.violations[:_SHOWN_PER_ROUND]:
                emit(f"round {each.number}, {rule}: {text}")
        emit(f"{len(result.rounds)} rounds in {seconds} s: {_listed(faults)}")
        emit(_listed(counts))
        for kind, why in result.skipped.items():
            emit(f"skipped {kind}: {why}")
        for text in result.odd:
            emit(f"anomaly: {text}")
        if verdict is not Verdict.VALID:
            emit(f"histories and logs are in {folder}")
        if invalid:
            emit(f"to repeat a round, add: --first-round {invalid[0].number} --rounds 1")
        emit(verdict.value)
    if verdict is not Verdict.VALID:
        sys.exit(EXIT_FAILED)


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in sorted(counts.items()))
