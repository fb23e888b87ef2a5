"""`orderwire audit`: check a trace against its ordering and discovery guarantees."""

import sys
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import pyarrow.parquet as pq
from msgspec.structs import asdict, replace
from rich.table import Table
from rich.text import Text

from orderwire.audit.batch.audit import AuditOptions, audit
from orderwire.audit.logs.report import NOTES, LogReport
from orderwire.audit.report import AuditReport, DiscoveryReport, Instant, RunReport, combine, worst
from orderwire.audit.sentences import Names, describe, member_names
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_MS, NS_PER_S, OrderwireError
from orderwire.base.tabular.locations import S3Path
from orderwire.cli.audit.external import audit_external, external_logs, external_options
from orderwire.cli.audit.follow import follow_topic
from orderwire.cli.options.address import source_argument
from orderwire.cli.options.client_config import CLIENT_CONFIG, named
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.spark import session
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit_json, plain_console
from orderwire.net.deployment import ADDRESS_VARIABLE
from orderwire.trace.errors import TraceError
from orderwire.trace.events import NO_ORDER

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.named_source import Named

MISSING_STEPS = 8
"""The number of intervals into which a run is divided to report missing discovery pairs."""
_LogCheck = Callable[[Any], LogReport | None]
_STYLES = {Verdict.VALID: "green", Verdict.INVALID: "red", Verdict.UNKNOWN: "yellow"}


@click.command(
    cls=SectionedCommand,
    sections={"Logs of other systems": "--order --column --event --time-format --allow-duplicates"},
)
@source_argument
@click.argument("more", nargs=-1, metavar="[FILE]...")
@click.option(
    "--engine",
    type=click.Choice(["local", "spark"]),
    default="local",
    help="Run the checks in this process (no Java needed) or on Spark.",
)
@click.option("--master", default="local[2]", help="Spark master URL.")
@click.option("--waiting", is_flag=True, help="Also check for needless hold-back (O3).")
@click.option("--clocks", is_flag=True, help="Also check the recorded vector clocks (S1).")
@click.option(
    "--log",
    is_flag=True,
    help="Also compare the log of persistent topics, at --address, with the trace (L1-L6). These"
    " checks add no rows to --violations.",
)
@click.option(
    "--no-discovery",
    is_flag=True,
    help="Leave discovery runs out of the report and the verdict. A short one is always UNKNOWN.",
)
@click.option(
    "--expect",
    metavar="ALGORITHM",
    help="Check every run against the guarantees of this ordering or discovery algorithm"
    " instead of its own.",
)
@click.option(
    "--violations",
    "violations_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write every violation as a row of this Parquet file.",
)
@click.option(
    "--clients",
    metavar="SOURCE",
    help="Client history to join with the brokers' replication history.",
)
@click.option(
    "--report",
    "report_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the verdicts and diagrams of the first violations to this HTML file.",
)
@click.option(
    "--follow",
    is_flag=True,
    help="Audit a trace topic as it grows and print each violation, until Ctrl-C or SIGTERM.",
)
@click.option(
    "--checkpoint",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="With --follow: keep the audit's state here, and continue from it after a restart.",
)
@click.option(
    "--skip-bad-records",
    is_flag=True,
    help="With --follow: count records that are not traces and continue. The verdict is then"
    " never VALID.",
)
@external_options
@OVERWRITE
@CLIENT_CONFIG
@json_option("Print the result as one JSON object; with --follow, one object per line.")
def command(
    source: str,
    engine: str,
    master: str,
    waiting: bool,
    clocks: bool,
    expect: str | None,
    violations_file: Path | None,
    clients: str | None,
    client_config: dict[str, str],
    as_json: bool,
    overwrite: bool = False,
    log: bool = False,
    no_discovery: bool = False,
    more: tuple[str, ...] = (),
    report_file: Path | None = None,
    follow: bool = False,
    checkpoint: Path | None = None,
    skip_bad_records: bool = False,
    **external: Any,
) -> None:
    """Check a trace, a replication history or another system's log.

    A trace is checked for message order, integrity, lifetimes and discovery. A replication history,
    written by `orderwire chaos` or by brokers with --history-topic, is checked for durability and
    agreement between replicas.

    Another system's log is one or more CSV, JSON Lines, JSON array or Parquet files, folders or
    Delta tables with the columns process, event (send or deliver) and message, and optionally time,
    destinations and sender.

    SOURCE is a file (.arrow, .parquet), a folder of such files, a lake or its `events` table, or
    TOPIC@HOST:PORT. Exit status: 0 if VALID, 1 if a guarantee was violated (INVALID) or could not
    be checked (UNKNOWN), 2 for a usage error.

    \b
    Example: orderwire audit runs/demo/lake --json
             orderwire audit a.csv b.csv --order fifo --column process=host --report r.html
             orderwire audit traces --log --address localhost:9092
             orderwire audit trace@localhost:9092 --engine spark
             orderwire audit trace@localhost:9092 --follow --checkpoint audit-state
             orderwire audit __orderwire_history@localhost:9092 --clients clients.parquet
    """
    for output in filter(None, (violations_file, report_file)):
        check_output(output, overwrite=overwrite)
        if not output.parent.is_dir():
            raise click.UsageError(f"cannot write {output}: its folder does not exist")
    if follow:
        external |= {"waiting": waiting, "clocks": clocks, "log": log, "clients": clients}
        external |= {"report": report_file, "engine spark": engine == "spark"}
        _reject(external, "--follow; it needs the batch audit")
        if more:
            raise click.UsageError(f"--follow takes one topic, but {more[0]!r} was also given")
        follow_topic(
            source,
            _print,
            violations_file,
            as_json=as_json,
            checkpoint=checkpoint,
            expect=expect,
            discovery=not no_discovery,
            skip_bad_records=skip_bad_records,
            client_config=client_config,
        )
        return
    _reject(
        {"checkpoint": checkpoint, "skip_bad_records": skip_bad_records},
        "an audit without --follow",
    )
    with reported_as(click.UsageError, OrderwireError, OSError):
        if (logs := external_logs([source, *more])).files:
            native = {"waiting": waiting, "clocks": clocks, "expect": expect, "clients": clients}
            _reject({**native, "log": log}, "another system's log")
            external |= {"master": master if engine == "spark" else None, "skipped": logs.skipped}
            verdict = audit_external(
                logs.files, violations_file, report_file, as_json=as_json, **external
            )
            sys.exit(0 if verdict is Verdict.VALID else EXIT_FAILED)
        found = named(source, client_config)
        _reject(external, "an Orderwire trace; --expect selects its guarantees")
        from orderwire.pipeline.analysis.audit.replication_source import is_history_source

        if is_history_source(found):
            if log:
                raise TraceError(f"{source} is a replication history, but --log needs a trace")
            told = None if clients is None else named(clients, client_config)
            _audit_histories(
                found,
                engine,
                master,
                violations_file,
                told,
                as_json=as_json,
                report_file=report_file,
            )
            return
        if clients is not None:
            raise TraceError(f"{source} is not a replication history, which --clients requires")
        check_log = _log_check(found, client_config) if log else lambda _: None
        options = AuditOptions(waiting=waiting, clocks=clocks, expect=expect)
        if engine == "spark":
            report, logged = _on_spark(found, master, options, violations_file, check_log)
        else:
            report, logged = _in_one_process(found, options, violations_file), check_log(None)
        if no_discovery:
            report = combine([run for run in report.runs if not run.is_discovery])
        if logged:
            report = replace(report, verdict=worst([report.verdict, logged.verdict]))
        violated = any(check.examples for run in report.runs for check in run.checks)
        names = {}
        if violated and not as_json and isinstance(found, Path | S3Path):
            names = member_names(found)
        if report_file is not None:
            from orderwire.cli.audit.pages import write_trace_page
            from orderwire.pipeline.analysis.audit.source import find_source

            write_trace_page(report_file, source, report, lambda: find_source(found), logged)
    if as_json:
        emit_json(asdict(report) | {"log": logged} if logged else report)
    else:
        _print(report, logged, names)
    if report.verdict is not Verdict.VALID:
        sys.exit(EXIT_FAILED)


def _log_check(source: "Named", client_config: dict[str, str]) -> _LogCheck:
    from orderwire.pipeline.analysis.audit.logs import audit_log

    brokers = click.get_current_context().meta[ADDRESS_VARIABLE] or getattr(source, "servers", "")
    if not brokers:
        raise click.UsageError(f"--log needs the brokers: pass --address or set {ADDRESS_VARIABLE}")
    return lambda spark: audit_log(source, brokers, spark=spark, client_config=client_config)


def _reject(options: dict[str, Any], what: str) -> None:
    for name, given in options.items():
        if given:
            raise click.UsageError(f"--{name.replace('_', '-')} does not apply to {what}")


def _audit_histories(
    source: "Named",
    engine: str,
    master: str,
    violations_file: Path | None,
    clients: "Named | None",
    *,
    as_json: bool,
    report_file: Path | None,
) -> None:
    from orderwire.cli.audit.replication import audit_history, print_history

    found = audit_history(source, engine, master, violations_file, clients)
    if report_file is not None:
        from orderwire.cli.audit.pages import write_history_page

        write_history_page(report_file, str(getattr(source, "root", source)), found)
    if as_json:
        emit_json(found)
    else:
        print_history(found)
    if found.verdict is not Verdict.VALID:
        sys.exit(EXIT_FAILED)


def _in_one_process(
    source: "Named", options: AuditOptions, violations_file: Path | None
) -> AuditReport:
    from orderwire.pipeline.analysis.audit.source import find_source

    report, violations = audit(find_source(source), options)
    if violations_file is not None:
        pq.write_table(violations, violations_file)
    return report


def _on_spark(
    source: "Named",
    master: str,
    options: AuditOptions,
    violations_file: Path | None,
    check_log: _LogCheck,
) -> tuple[AuditReport, LogReport | None]:
    from orderwire.pipeline.analysis.audit.jobs import audit_source

    with (
        session("audit", master, failure_is_usage=True) as spark,
        audit_source(spark, source, options) as found,
    ):
        if violations_file is not None:
            pq.write_table(found.violations.toArrow(), violations_file)
        return found.report, check_log(spark)


def _print_log(log: LogReport) -> None:
    console, table = plain_console(), Table("check", "verdict", "violations", "name")
    table.columns[2].justify = "right"
    for check in log.checks:
        verdict = Text(check.verdict.value, _STYLES[check.verdict])
        table.add_row(check.id, verdict, str(check.violations), check.title)
    console.print(f"log of {', '.join(log.topics)}: {log.records:,} record(s)", table)
    for name, note in NOTES.items():
        if count := getattr(log, name):
            console.print(f"  not a violation: {count:,} {note}")
    for check in log.checks:
        if check.reason:
            console.print(f"  {check.id} is UNKNOWN: {check.reason}")
        for example in check.examples[:2]:
            console.print(f"  {check.id}: {example}", style="dim")


def _print(
    report: AuditReport, log: LogReport | None = None, names: Mapping[str, Names] | None = None
) -> None:
    console = plain_console()
    for run in report.runs:
        console.print(_run_table(run))
        if run.accounting.get("written"):
            console.print(_outcomes(run.accounting))
        if run.discovery is not None:
            console.print(_in_short(run.discovery))
            if run.discovery.messages:
                console.print(_messages_table(run.discovery))
        if run.incomplete:
            shown = ", ".join(map(str, run.incomplete[:10]))
            console.print(f"incomplete trace for process {shown}", style="yellow")
        for check in run.checks:
            if check.verdict is Verdict.UNKNOWN:
                console.print(f"  {check.id} is UNKNOWN: {check.reason}")
            for example in check.examples[:2]:
                text = describe(example, (names or {}).get(run.run_id, {}))
                console.print(f"  {check.id} ({check.title}): {text}", style="dim", soft_wrap=True)
        if run.is_discovery and run.verdict is Verdict.UNKNOWN:
            console.print("  to leave this run out, pass --no-discovery")
    if log is not None:
        _print_log(log)
    style = _STYLES[report.verdict]
    console.print(Text.assemble((report.verdict.value, style), f": {len(report.runs)} run(s)"))


def _outcomes(counts: dict[str, int]) -> str:
    """List disjoint outcomes that add up to the messages written, then the causes of loss."""

    def listed(*names: str) -> str:
        return ", ".join(f"{counts[name]:,} {name.replace('_', ' ')}" for name in names)

    lines = [
        f"messages, counted per destination: {listed('written')}",
        "  " + listed("in_time", "overdue", "late", "expired", "overtaken", "refused", "lost"),
        "  losses: " + listed("reported_lost", "crashed", "unfinished", "unaccounted"),
    ]
    if counts["overdue"]:
        lines.append("  overdue messages were released after their deadline; readers drop them")
    return "\n".join(lines)


def _in_short(found: DiscoveryReport) -> str:
    """Summarise a discovery run's latency and traffic in a few lines."""
    last = found.series[-1]
    both = found.from_both
    lines = [
        f"discovery: {found.protocol}, {found.participants} participants,"
        f" {found.lives} incarnations;"
        f" {found.learnt} of {found.pairs} pairs discovered, {last.missing} missing at the end"
    ]
    if both.max_ns is not None and both.p50_ns is not None and both.p99_ns is not None:
        times = " · ".join(
            f"{ns / NS_PER_MS:.1f}" for ns in (both.p50_ns, both.p99_ns, both.max_ns)
        )
        lines.append(f"discovery latency: {times} ms (p50 · p99 · max)")
    age = found.evidence
    if age.p50_ns is not None and age.p99_ns is not None and age.max_ns is not None:
        ages = " · ".join(f"{ns / NS_PER_MS:.1f}" for ns in (age.p50_ns, age.p99_ns, age.max_ns))
        lines.append(f"age of liveness evidence: {ages} ms (p50 · p99 · max)")
    lines.append(f"pairs missing over time: {_missing_over_time(found)}")
    posted = sum(message.posted for message in found.messages)
    if posted:
        size = sum(message.posted_bytes for message in found.messages)
        lines.append(f"{posted} messages, {size} bytes")
    hops: Counter[int] = Counter()
    for message in found.messages:
        hops.update(message.hops)
    if hops:
        histogram = ", ".join(f"{hop}: {count}" for hop, count in sorted(hops.items()))
        lines.append(f"broadcasts received, by hop count: {histogram}")
    return "\n".join(lines)


def _missing_over_time(found: DiscoveryReport) -> str:
    """Format the peak of missing pairs in each interval of the run, as `time missing/total`."""
    series = found.series
    first_ns, last_ns = series[0].time_ns, series[-1].time_ns
    step_ns = max(1, -(-(last_ns - first_ns + 1) // MISSING_STEPS))
    worst: dict[int, Instant] = {}
    for instant in series:
        at = (instant.time_ns - first_ns) // step_ns
        if at not in worst or instant.missing > worst[at].missing:
            worst[at] = instant
    told = [
        f"{(instant.time_ns - first_ns) / NS_PER_S:.1f} s {instant.missing}/{instant.pairs}"
        for instant in worst.values()
    ]
    return ", ".join(told)


def _messages_table(found: DiscoveryReport) -> Table:
    table = Table(title="discovery messages", title_justify="left")
    names = ("message", "sent", "bytes sent", "received", "bytes received")
    for name in names:
        table.add_column(name, justify="left" if name == "message" else "right")
    for each in sorted(found.messages, key=lambda each: -each.posted_bytes):
        amounts = (each.posted, each.posted_bytes, each.heard, each.heard_bytes)
        table.add_row(each.message, *(f"{amount:,}" for amount in amounts))
    return table


def _run_table(run: RunReport) -> Table:
    algorithm = run.settings.algorithm if run.settings else "unknown algorithm"
    what = "discovery" if algorithm == NO_ORDER else algorithm
    table = Table(title=f"{run.run_id}: {what}, {run.events} events", title_justify="left")
    for name in ("check", "verdict", "violations", "name"):
        table.add_column(name, justify="right" if name == "violations" else "left")
    for check in run.checks:
        title = check.title if check.promised else f"{check.title} (not guaranteed)"
        style = _STYLES[check.verdict] if check.promised else "dim"
        verdict = Text(check.verdict.value, style)
        table.add_row(check.id, verdict, str(check.violations), title)
    return table
