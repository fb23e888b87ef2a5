"""The samples and the gaps of one time window of the log."""

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple

from confluent_kafka import KafkaException
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.messaging.samples import Sample
from orderwire.pipeline.account.report import unknown
from orderwire.pipeline.errors import BrokerUnavailableError, PipelineError, UnknownTopicError
from orderwire.pipeline.log.kafka_client import REQUEST_SECONDS_MAX, KafkaClient
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.pipeline.log.offsets import refuse_unanswered
from orderwire.recorder.incidents.coverage import beyond_account, beyond_sources
from orderwire.recorder.incidents.latched import LatchedSearch
from orderwire.recorder.incidents.scan import IncidentScan
from orderwire.recorder.incidents.span import TimeSpan
from orderwire.recorder.incidents.stage import Stage
from orderwire.recorder.incidents.topics import IncidentTopics
from orderwire.records.schema_topic import SCHEMAS_TOPIC, LogSchemas
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.gaps import Gap
from orderwire.records.status.runs import Run, StatusSource

END_WAIT_S = 60
"""A window that ends within this time is awaited. Of a later one, the rest is a gap."""
STATUS_WAIT_S = 35
"""How long after the window's end a connected source may take to log a status that covers it."""
_POLL_S = 0.2
_NO_SOURCE = ""


class ExcerptRequest(NamedTuple):
    """The topics and the time window to read from the log.

    The window reaches from the beginning until now by default.
    """

    patterns: Sequence[str]
    start_ns: int | None = None
    end_ns: int | None = None
    scan_all: bool = False
    excluded: Sequence[str] = ()


class Excerpt(NamedTuple):
    """A window of the log."""

    samples: Iterator[Sample]
    """In replay order."""
    gaps: list[Gap]
    warnings: list[str]
    end_ns: int
    unread: int
    """Later records that were not searched. No status record places any of them in the window."""
    latched: Iterable[Sample] = ()
    """The last latched samples before the window."""


@contextmanager
def read_window(
    config: Mapping[str, str], request: ExcerptRequest, on_wait: Callable[[str], None]
) -> Iterator[Excerpt]:
    """Read a window with these librdkafka properties. Raises OrderwireError."""
    span = TimeSpan(request.start_ns or 0, _await_end(request.end_ns, on_wait))
    reading = {"isolation.level": "read_committed", "check.crcs": "true", **config}
    try:
        with (
            closing(KafkaClient(reading.items())) as client,
            closing(StatusFollower(config)) as statuses,
        ):
            catalog = TopicCatalog(client)
            selection = IncidentTopics(request.patterns, catalog, request.excluded)
            _await_status(statuses, selection, span.end_ns, on_wait)
            # The log is examined after the status, so that it has all acknowledged samples.
            catalog.expected = statuses.announced_topics()
            catalog.refresh()
            selection = IncidentTopics(request.patterns, catalog, request.excluded)
            catalog.check_aliases([*request.patterns, *request.excluded], selection.kafka_topics())
            sources = statuses.fold.sources()
            _require_topics(selection, sources, config["bootstrap.servers"])
            partitions = client.partitions(list(selection.kafka_topics()))
            bounds = client.bounds(partitions)
            refuse_unanswered(partitions, bounds)
            with closing(Stage(partitions)) as stage:
                schemas = LogSchemas({"log_level": 0, **config})
                latched = LatchedSearch(client, selection.matches, span.start_ns, sources)
                scan = IncidentScan(client, schemas, selection, span, stage, latched)
                streams = [each for source in sources for each in source.streams().values()]
                scan.run(bounds, streams, everything=request.scan_all)
                gaps = _gaps(request, span, selection, scan, sources)
                gaps += latched.pending()
                warnings = _warnings(scan, latched, statuses.unreadable)
                if statuses.unreadable:
                    gaps.append(
                        unknown(_NO_SOURCE, "**", request.start_ns, span.end_ns, "status_missing")
                    )
                earlier = stage.latched(span.start_ns)
                yield Excerpt(stage.samples(), gaps, warnings, span.end_ns, scan.unread, earlier)
    except KafkaException as error:
        raise BrokerUnavailableError(
            f"cannot read from {config['bootstrap.servers']}: {error.args[0].str()}"
        ) from None
    except sqlite3.Error as error:
        raise PipelineError(
            f"cannot keep the window in a temporary file: {error}; set TMPDIR to a folder with "
            "enough space"
        ) from None


def _await_end(end_ns: int | None, on_wait: Callable[[str], None]) -> int:
    """Return the time up to which the window can be read."""
    now_ns = time.time_ns()
    if end_ns is None or end_ns > now_ns + END_WAIT_S * NS_PER_S:
        return now_ns
    if end_ns > now_ns:
        on_wait("waiting for the end of the window")
        time.sleep((end_ns - now_ns) / NS_PER_S)
    return end_ns


def _await_status(
    statuses: StatusFollower, selection: IncidentTopics, end_ns: int, on_wait: Callable[[str], None]
) -> None:
    has_waited = False
    while True:
        statuses.read(REQUEST_SECONDS_MAX)
        now_ns = time.time_ns()
        awaited = [
            source.name
            for source in statuses.fold.sources()
            for run in source.current
            if run.covered_ns < end_ns and run.is_online(now_ns // NS_PER_MS)
            if any(map(selection.matches, _topics_of(run)))
        ]
        if not awaited or now_ns > end_ns + STATUS_WAIT_S * NS_PER_S:
            return
        if not has_waited:
            has_waited = True
            on_wait(f"waiting for the next status record of {awaited[0]}")
        time.sleep(_POLL_S)


def _topics_of(run: Run) -> list[str]:
    return [*run.identity.patterns, *(stream.topic for stream in run.streams())]


def _require_topics(
    selection: IncidentTopics, sources: Sequence[StatusSource], servers: str
) -> None:
    announced = [stream.topic for source in sources for stream in source.streams().values()]
    if unmatched := selection.unmatched(announced):
        raise UnknownTopicError(
            f"no topic in the log of {servers} matches {unmatched[0]!r}. Only persistent topics "
            "are logged; `orderwire topic list` shows them"
        )


def _gaps(
    request: ExcerptRequest,
    span: TimeSpan,
    selection: IncidentTopics,
    scan: IncidentScan,
    sources: Sequence[StatusSource],
) -> list[Gap]:
    start_ns = request.start_ns
    end_ns = span.end_ns
    names = {log: "**" if "*" in it else it for log, it in selection.kafka_topics().items()}
    # A Kafka topic that was deleted, or is not created yet, lacks all its samples.
    announced = {stream.kafka_topic for source in sources for stream in source.streams().values()}
    whole = scan.account.report(sources, announced | names.keys())
    gaps = [it for it in whole.gaps if it.overlaps(start_ns, end_ns - 1)]
    report = replace(
        whole,
        gaps=tuple(each for each in gaps if selection.matches(each.topic)),
        coverage=tuple(each for each in whole.coverage if selection.matches(each.topic)),
        as_of_ns=end_ns,
    )
    # An empty file is complete only if some writer is known to have been silent.
    beyond = beyond_sources if scan.samples else beyond_account
    gaps = [*report.gaps, *beyond(report, start_ns, end_ns)]
    for log, until_ns in scan.expired().items():
        gaps.append(unknown(_NO_SOURCE, names[log], start_ns, until_ns, "expired"))
    for log in scan.compacted():
        gaps.append(unknown(_NO_SOURCE, names[log], start_ns, end_ns, "compacted"))
    for log in scan.corrupt():
        gaps.append(unknown(_NO_SOURCE, names[log], start_ns, end_ns, "corrupt"))
    for topic in sorted(scan.without_schema):
        gaps.append(unknown(_NO_SOURCE, topic, start_ns, end_ns, "no_schema"))
    if request.end_ns is not None and request.end_ns > end_ns:
        gaps.append(unknown(_NO_SOURCE, "**", end_ns, request.end_ns, "future"))
    return gaps


def _warnings(
    scan: IncidentScan, latched: LatchedSearch, unreadable: Mapping[str, str]
) -> list[str]:
    warnings = [f"cannot read {topic}: {reason}" for topic, reason in unreadable.items()]
    if scan.without_schema:
        warnings.append(
            f"samples were saved without their schemas: {SCHEMAS_TOPIC} lacks them, or this client "
            "may not read that topic"
        )
    if unfinished := latched.unfinished():
        warnings.append(
            f"only part of the Kafka topic {unfinished[0]} was searched for latched samples "
            "before the window, so some may be missing or outdated; --scan-all searches all of it"
        )
    if latched.uncertain:
        warnings.append(
            f"the bridge has forgotten when the writers of {min(latched.uncertain)} were present, "
            "so the file has only the newest of their latched messages"
        )
    if scan.without_status:
        warnings.append(
            f"writers of the Kafka topic {min(scan.without_status)} log no status, so a "
            "loss before the log may go unnoticed"
        )
    return warnings
