"""The Fleet page's values as Prometheus metrics."""

from collections.abc import Sequence

from orderwire.net.monitoring.families import Family, Labels, counter, gauge
from orderwire.server.console.polling import PollResult, Row

_SOURCE_METRICS = (
    (gauge, "source_switched_off", "switched_off", "Whether a recent shutdown excuses it."),
    (gauge, "status_age_seconds", "status_age_s", "Time since its last status was logged."),
    (gauge, "last_record_age_seconds", "record_age_s", "Time since its last announced sample."),
    (gauge, "samples_per_second", "rate", "Its rate, while it is online."),
    (counter, "samples", "written", "Samples that it has accepted."),
    (gauge, "backlog_samples", "backlog", "Samples that waited for the log at its last status."),
    (gauge, "backlog_bytes", "backlog_bytes", "Size of those samples."),
    (gauge, "backlog_estimated_samples", "estimated_backlog", "Extrapolated while offline."),
    (gauge, "backlog_age_seconds", "backlog_age_s", "Age of the oldest sample that may wait."),
    (counter, "lost_samples", "lost", "Samples that it has reported as dropped."),
    (counter, "unknown_gaps", "unknown_gaps", "Intervals with an unknown loss."),
    (gauge, "last_loss_timestamp_seconds", "last_loss_ms", "End of its last loss or gap."),
    (gauge, "clock_offset_seconds", "clock_offset_ms", "Its record time minus the brokers' time."),
    (
        gauge,
        "certificate_expiry_timestamp_seconds",
        "certificate_expiry_ms",
        "When its first certificate or revocation list expires.",
    ),
)


def fleet_families(snapshot: PollResult | None) -> list[Family]:
    """Return the metrics of the fleet's sources and ingests.

    Without a snapshot there are no values, rather than outdated ones.
    """
    is_complete = snapshot is not None and not snapshot.summary["warnings"]
    families = [gauge("fleet_readable", "Whether the fleet's state could be read.", is_complete)]
    if snapshot is not None:
        families += _source_families(snapshot.tables["sources"])
        families += _ingest_families(snapshot.tables["ingests"])
    return families


def _source_families(rows: list[Row]) -> list[Family]:
    sources = [
        ({"source": row["source"], "stable": str(row["stable"]).lower()}, row)
        for row in rows
        # Every short-lived program would otherwise leave its own series.
        if row["stable"] or row["state"] != "finished" or row["last_loss_ms"] is not None
    ]
    reasons = [
        (labels | {"reason": reason}, count)
        for labels, row in sources
        for reason, count in row["reasons"].items()
    ]
    return [
        *_state_families("source", sources),
        *(
            kind(f"fleet_{name}", text, _values(sources, column))
            for kind, name, column, text in _SOURCE_METRICS
        ),
        counter("fleet_lost_samples_by_reason", "The lost samples by reason.", reasons),
    ]


def _ingest_families(rows: list[Row]) -> list[Family]:
    ingests = [({"ingest": row["ingest"]}, row) for row in rows]
    records = _values(ingests, "lag")
    seconds = _values(ingests, "lag_s")
    return [
        *_state_families("ingest", ingests),
        gauge("fleet_ingest_lag_records", "Offsets that are not in its tables yet.", records),
        gauge("fleet_ingest_lag_seconds", "Time since its tables were last complete.", seconds),
    ]


def _state_families(subject: str, rows: Sequence[tuple[Labels, Row]]) -> list[Family]:
    up = [(labels, not row["problem"]) for labels, row in rows if row["state"] != "finished"]
    states = [(labels | {"state": row["state"]}, 1) for labels, row in rows]
    return [
        gauge(f"fleet_{subject}_up", "Whether it is working, unless it has finished.", up),
        gauge(f"fleet_{subject}_state", "1 for its present state.", states),
    ]


def _values(rows: Sequence[tuple[Labels, Row]], column: str) -> list[tuple[Labels, float]]:
    """Return a column's known values, with milliseconds as seconds."""
    divisor = 1_000 if column.endswith("_ms") else 1
    return [(labels, row[column] / divisor) for labels, row in rows if row[column] is not None]
