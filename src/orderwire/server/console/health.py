"""Whether the recording is healthy, and what to do if not.

The recording is healthy only if every part is known to work. What cannot be read is a finding too.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Literal

import msgspec

from orderwire.server.console.client import NoBrokersError
from orderwire.server.console.fleet.lakes import PAUSE_MAX_S, READING_S
from orderwire.server.console.polling import PollReading, PollResult, Row

SNAPSHOT_AGE_MAX_S = 10.0
BACKLOG_AGE_MAX_S = 60.0
UNCONFIRMED_MAX_S = 8.0
BEHIND_MAX_S = 900.0
"""How far the tables may lag, beyond their ingest's interval."""
RECENT_LOSS_S = 86_400.0
"""How long a source's loss is shown if there is no lake in which to explain it."""
NAMES_MAX = 3

_WORST_FIRST = ("bad", "warn", "unknown")
_RESTART_INGEST = "Read its log, and restart it or `orderwire up` before its records expire."
_RETIRE = "If it is no longer in use, run `orderwire fleet retire NAME`."
_SOURCE_STATES = {
    "offline": ("has stopped reporting", f"Check its machine, network and program. {_RETIRE}"),
    "partly offline": ("has a bridge that has stopped reporting", "Check that bridge."),
    "stopped": ("is stopped", f"Start its bridge. {_RETIRE}"),
    "stalled": ("cannot store its messages", "Check its disk and its connection to the brokers."),
    "no server": ("has lost its MQTT server", "Check that server and the network to it."),
    "disconnected": ("is not receiving", "The Fleet page lists the reason under Losses."),
}
_INGEST_STATES = {
    "dead": ("has stopped reporting", _RESTART_INGEST),
    "stalled": (
        "is making no progress",
        "Unless it is writing a very large batch, it or its Java hangs: restart it.",
    ),
    "failed": ("has failed", _RESTART_INGEST),
    "waiting": ("is waiting", "Its log names the outage or the suspended table."),
    "stopped": (
        "is stopped",
        "Start it. If it is no longer in use, run `orderwire fleet retire --ingest NAME`.",
    ),
}


class HealthFinding(msgspec.Struct, frozen=True):
    """Something that is wrong or unknown. Backticks in `remedy` enclose a command."""

    level: Literal["bad", "warn", "unknown"]
    text: str
    remedy: str
    page: str = "fleet"
    """The page with the details."""


def health(
    cluster: PollReading, fleet: PollReading, lakes: PollResult | None, *, has_acls: bool
) -> Row:
    """Return the verdict and its findings, the worst first.

    `lakes` is None if the user may not see them. With ACLs, the brokers may hide a recording.
    """
    listed = [] if lakes is None else lakes.summary["lakes"]
    findings = [*_of_brokers(cluster, fleet, has_lakes=bool(listed))]
    sources: list[Row] = []
    ingests: list[Row] = []
    if isinstance(fleet.result, PollResult):
        sources = [row for row in fleet.result.tables["sources"] if row["state"] != "finished"]
        ingests = fleet.result.tables["ingests"]
        gaps = [] if lakes is None else lakes.tables["sources"]
        findings += _of_sources(sources, {row["source"] for row in gaps if row["paused"]})
        findings += _of_ingests(ingests)
        findings += _of_uncounted_losses(fleet.result.tables["sources"], listed)
        findings += _of_missing_parts(ingests, lakes)
    if lakes is not None:
        findings += _of_lakes(lakes, {row["source"] for row in sources if row["problem"]})
    findings.sort(key=lambda each: _WORST_FIRST.index(each.level))
    online = sum(row["state"] == "online" for row in sources)
    running = sum(row["state"] == "running" for row in ingests)
    state = "good" if online or running else "hidden" if has_acls else "none"
    return {
        "state": findings[0].level if findings else state,
        "findings": findings,
        "online": online,
        "ingests": running,
        "record_age_s": min(
            (row["record_age_s"] for row in sources if row["record_age_s"] is not None),
            default=None,
        ),
        "lakes": listed,
    }


def _some(names: list[str]) -> str:
    more = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {more:,} more" if more > 0 else "")


def _of_brokers(
    cluster: PollReading, fleet: PollReading, *, has_lakes: bool
) -> Iterator[HealthFinding]:
    remedy = "Check that `orderwire up` runs, read the brokers' logs, and restart one that hangs."
    results = [each.result for each in (cluster, fleet) if isinstance(each.result, PollResult)]
    errors = [each.result for each in (cluster, fleet) if isinstance(each.result, Exception)]
    if errors and isinstance(errors[0], NoBrokersError):
        if has_lakes:
            remedy = "Run `orderwire up`, or start the console with `--brokers`."
            yield HealthFinding("unknown", "The console knows no brokers.", remedy, "brokers")
    elif errors:
        yield HealthFinding("bad", f"The brokers are unavailable: {errors[0]}.", remedy, "brokers")
    elif max(cluster.age_s, fleet.age_s) > SNAPSHOT_AGE_MAX_S:
        yield HealthFinding("unknown", "The brokers are slow to respond.", remedy, "brokers")
    for text in dict.fromkeys(text for each in results for text in each.summary["warnings"]):
        yield HealthFinding("unknown", f"{text}.", "Check the brokers, and your permissions there.")
    if not isinstance(cluster.result, PollResult):
        return
    summary = cluster.result.summary
    down = [str(row["broker"]) for row in cluster.result.tables["brokers"] if not row["address"]]
    if offline := summary["offline"]:
        text = f"Partitions without a leader store nothing: {offline:,}."
        yield HealthFinding("bad", text, "Start the brokers that hold them.", "brokers")
    if down:
        text = f"Only {summary['brokers_up']} of {summary['brokers']} brokers are up."
        remedy = f"Start broker {_some(down)}, and stop no other until it has caught up."
        yield HealthFinding("warn", text, remedy, "brokers")
    elif behind := summary["under_replicated"]:
        remedy = "Stop no broker until they have caught up; see `orderwire cluster status`."
        yield HealthFinding(
            "warn", f"Partitions that lack a replica: {behind:,}.", remedy, "brokers"
        )


def _source_state(row: Row) -> str:
    if row["state"] == "disconnected" and "stalled" in row["interruptions"]:
        return "stalled"
    if row["state"] == "disconnected" and "disconnected" in row["interruptions"]:
        return "no server"
    return str(row["state"])


def _of_sources(rows: list[Row], paused: set[str]) -> Iterator[HealthFinding]:
    """Yield one finding for all sources in the same state. An unreadable one has a warning."""
    by_state = defaultdict(list)
    for row in rows:
        if not row["switched_off"] and row["source"] not in paused:
            by_state[_source_state(row)].append(row["source"])
    for state, (text, remedy) in _SOURCE_STATES.items():
        if names := by_state[state]:
            subject = "The source" if len(names) == 1 else "Each of the sources"
            yield HealthFinding("bad", f"{subject} {_some(names)} {text}.", remedy)
    online = [row for row in rows if row["state"] == "online"]
    if names := [row["source"] for row in online if row["backlog_age_s"] > BACKLOG_AGE_MAX_S]:
        text = f"Samples of {_some(names)} are still waiting for their upload."
        yield HealthFinding(
            "warn", text, "If the backlog grows, check the uplink and the brokers' disk."
        )
    if doubted := [row for row in online if row["unconfirmed_s"] > UNCONFIRMED_MAX_S]:
        seconds = max(row["unconfirmed_s"] for row in doubted)
        text = (
            f"It is not yet known whether {_some([row['source'] for row in doubted])} "
            f"recorded everything in the last {seconds:,.0f} seconds."
        )
        remedy = "That is normal after a burst. If it lasts, check the link to the MQTT server."
        yield HealthFinding("unknown", text, remedy)
    if names := [row["source"] for row in rows if row["certificate_due"]]:
        text = f"The certificate of {_some(names)} has expired, or expires within 30 days."
        yield HealthFinding("warn", text, "Renew it with `orderwire certs DIR --renew`.")


def _of_ingests(rows: list[Row]) -> Iterator[HealthFinding]:
    for row in rows:
        subject = f"The ingest into {row['ingest']}"
        if row["problem"]:
            text, remedy = _INGEST_STATES[row["state"]]
            yield HealthFinding("bad", f"{subject} {text}, so its tables get no new rows.", remedy)
        elif row["state"] == "running" and row["lag_s"] > row["interval_s"] + BEHIND_MAX_S:
            text = f"{subject} is {row['lag_s'] / 60:,.0f} minutes behind the log."
            yield HealthFinding("warn", text, "If its lag does not shrink, give it more cores.")


def _of_missing_parts(ingests: list[Row], lakes: PollResult | None) -> Iterator[HealthFinding]:
    listed = [] if lakes is None else lakes.summary["lakes"]
    if not ingests and any(not each["is_empty"] for each in listed):
        remedy = "Check that one runs, and read its log."
        yield HealthFinding("unknown", "No ingest has reported to the brokers.", remedy)
    if ingests and lakes is None:
        remedy = "The console's `--table-user` allows that."
        yield HealthFinding("unknown", "You may not see whether the lake has gaps.", remedy)
    elif ingests and not listed:
        remedy = "Start it with `--lake DIR`, or `orderwire up` with `--web-option=--lake=DIR`."
        yield HealthFinding("unknown", "The console has no lake in which to count gaps.", remedy)


def _of_uncounted_losses(sources: list[Row], lakes: list[Row]) -> Iterator[HealthFinding]:
    """Yield the losses that sources have reported since the lakes' gaps were counted."""
    recent_ms = (time.time() - RECENT_LOSS_S) * 1_000
    since_ms = min((each["as_of_ms"] for each in lakes if each["readable"]), default=recent_ms)
    names = [
        row["source"]
        for row in sources
        if not row["problem"] and (row["last_loss_ms"] or 0) > max(since_ms, recent_ms)
    ]
    if names:
        text = f"A recent loss or interruption was reported by {_some(names)}."
        yield HealthFinding("warn", text, "The Fleet page lists it under Losses.")


def _of_lakes(lakes: PollResult, interrupted: set[str]) -> Iterator[HealthFinding]:
    for each in lakes.summary["lakes"]:
        lake = each["lake"]
        rows = [row for row in lakes.tables["sources"] if row["lake"] == lake]
        listing = f"Run `orderwire lake gaps --lake {lake}`"
        if each["is_empty"]:
            remedy = "The first one appears within a minute of the first message."
            yield HealthFinding("unknown", f"The lake {lake} has no tables yet.", remedy, "tables")
        elif each["error"]:
            text = f"The gaps of {lake} cannot be read. {each['error']}"
            yield HealthFinding("unknown", text, f"{listing}.")
        elif not each["readable"] or time.time() - each["read_at"] > PAUSE_MAX_S + READING_S:
            yield HealthFinding("unknown", f"The gaps of {lake} are being counted.", "")
        elif names := [row["source"] or "its topics" for row in rows if row["problem"]]:
            text = f"The lake {lake} has unexplained gaps of {_some(names)}."
            remedy = f"{listing}, and then close each one, or accept it with `lake explain`."
            yield HealthFinding("warn", text, remedy)
        elif any(row["has_open_interval"] and row["source"] not in interrupted for row in rows):
            text = f"The lake {lake} cannot show that its latest data is complete."
            yield HealthFinding("unknown", text, f"{listing}.")
