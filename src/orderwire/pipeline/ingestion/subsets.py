"""Lets an ingest take some topics of shared Kafka topics, and records when that choice changes."""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial
from time import time_ns

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.subsets import additions
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.journal.state import IngestCommit, TopicPeriod
from orderwire.pipeline.log.exclusion import WHOLE, Subset, all_records, within

_LOG = logging.getLogger(__name__)


def stored_subset(planner: Planner, kafka_topic: str) -> Subset | None:
    """Return the subset that the table last took of a Kafka topic; None if it never read it."""
    if state := planner.states.get(kafka_topic) or planner.journal.topics.get(kafka_topic):
        return state.subset
    return WHOLE if planner.journal.knows(kafka_topic) else None


def added_topics(old: Subset, new: Subset, aliases: Iterable[str]) -> list[str]:
    """Return the names and patterns that a change adds, given those of the writers."""
    return sorted({topic for written in aliases for topic in additions(old, new, written)})


def apply_subsets(
    planner: Planner, subsets: Mapping[str, Subset], aliases: Mapping[str, Collection[str]]
) -> None:
    """Filter the next batches of these Kafka topics, whose commits then record the subsets."""
    filtered = defaultdict(list)
    latest_ms = cache(planner.ledger.latest_times_ms)
    for topic, subset in subsets.items():
        if subset != WHOLE:
            filtered[subset].append(topic)
        state = planner.states.get(topic)
        if state is None or state.subset == subset:
            continue
        periods: tuple[TopicPeriod, ...] = (TopicPeriod(subset, _offsets(state)),)
        if any(at.end > at.first for at in state.partitions.values()):
            periods = _changed(state, subset, latest_ms().get(topic, {}).values())
            _warn_of_additions(topic, periods, aliases[topic])
        planner.states[topic] = replace(state, periods=periods)
        planner.unrecorded.add(topic)
        planner.must_commit |= topic in planner.journal.topics
    planner.record_filter = partial(within, dict(filtered)) if filtered else all_records
    planner.ledger.is_filtered |= bool(filtered)


def _offsets(state: IngestCommit) -> int:
    return sum(at.end for at in state.partitions.values())


def _changed(
    state: IngestCommit, new: Subset, latest_ms: Collection[int]
) -> tuple[TopicPeriod, ...]:
    """Return a topic's periods after its subset has changed to `new`.

    Each earlier subset keeps one period, which spans all its times.
    """
    *past, last = state.history
    by_subset = {period.subset: period for period in past}
    if last.subset != WHOLE and last.offsets != _offsets(state):
        until_ms = max(latest_ms, default=time_ns() // NS_PER_MS)
        by_subset[last.subset] = replace(by_subset.get(last.subset, last), until_ms=until_ms)
    return (*by_subset.values(), TopicPeriod(new, _offsets(state), min(latest_ms, default=None)))


def _warn_of_additions(
    topic: str, periods: tuple[TopicPeriod, ...], aliases: Collection[str]
) -> None:
    *past, new = (period.subset for period in periods)
    if added := sorted({name for old in past for name in added_topics(old, new, aliases)}):
        _LOG.warning(
            "earlier runs have left out records of %s in the Kafka topic %s, and this table does "
            "not read them again. `orderwire lake gaps` lists that time as not_selected. Ingest "
            "them into a new table while the log still has them",
            *(", ".join(map(repr, added)), topic),
        )
