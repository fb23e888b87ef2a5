"""Follows the causes that Orderwire's own writers have recorded."""

from collections import defaultdict
from collections.abc import Iterator

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from orderwire.pipeline.queries.causality.findings import (
    HOPS_MAX,
    CauseFindings,
    CauseLink,
    small_frame,
)
from orderwire.pipeline.queries.causality.messages import CausalRow, TimeWindows
from orderwire.pipeline.queries.order.queries import causal_past
from orderwire.records.names import parse_shared
from orderwire.records.records import Cause


class RecordedSearch:
    """Follows the causes that writers have recorded, hop by hop.

    It takes two Spark jobs per hop, and stops at a bridge's rows.
    """

    def __init__(
        self, windows: TimeWindows, findings: CauseFindings, *, is_exhaustive: bool
    ) -> None:
        self._windows = windows
        self._findings = findings
        self._is_exhaustive = is_exhaustive
        self._followed: dict[tuple[CausalRow, int], int] = {}
        """By effect and stream: the sequence number whose causes have been read."""
        self._hops: dict[CausalRow, dict[int, int]] = defaultdict(dict)
        """By effect and stream."""

    def follow(self, links: list[CauseLink]) -> None:
        """Add the chains of these messages to the findings."""
        while links := self._unvisited(links):
            causes = self._latest_causes(links)
            with_causes = {link.message for link, _ in causes}
            for link in links:
                if not link.hops and link.message not in with_causes:
                    self._findings.warn(link.message.topic, "no_causes")
            links = list(self._resolve(causes)) if causes else []

    def all_rows(self) -> Iterator[DataFrame]:
        """Yield the causal past of each effect within its window."""
        for effect, hops in self._hops.items():
            rows = self._windows.of_streams(hops)
            past = causal_past(rows, F.col("id") == effect.id)
            distances = small_frame(self._windows.spark, hops.items(), stream="int64", hops="int32")
            recent = past.where(F.col("record_ns") >= self._windows.start_ns(effect))
            if self._findings.has_exclusions:
                topics = recent.select("topic", "domain").distinct().collect()
                excluded = [each.topic for each in topics if self._findings.excludes(*each)]
                recent = recent.where(~F.col("topic").isin(excluded))
            yield recent.join(distances, "stream").withColumns(
                {"effect": F.lit(effect.id), "basis": F.lit("recorded"), "node": F.col("writer")}
            )

    def _unvisited(self, links: list[CauseLink]) -> list[CauseLink]:
        """Select the links whose causes must still be read, and mark them as followed.

        A chain visits each stream once. A later message of a stream may lead to further streams.
        """
        chosen = []
        for link in sorted(links, key=lambda each: -each.message.sequence):
            message = link.message
            self._hops[link.effect].setdefault(message.stream, max(1, link.hops))
            followed = self._followed.get((link.effect, message.stream))
            is_new = followed is None or (self._is_exhaustive and followed < message.sequence)
            if link.hops >= HOPS_MAX:
                self._findings.warn(message.topic, "too_deep")
            elif is_new and message.kind == "orderwire":
                self._followed[link.effect, message.stream] = message.sequence
                chosen.append(link)
        return chosen

    def _latest_causes(self, links: list[CauseLink]) -> list[tuple[CauseLink, Cause]]:
        """Return for each link the latest cause in each stream, from its stream's records so far.

        A record lists only the causes that the earlier records of its stream do not.
        """
        windows = self._windows
        bounds = [
            (at, link.message.stream, link.message.sequence, windows.start_ns(link.effect))
            for at, link in enumerate(links)
        ]
        wanted = small_frame(
            windows.spark, bounds, link="int32", stream="int64", last="int64", start_ns="int64"
        )
        latest = (
            windows.of_streams({link.message.stream for link in links})
            .join(wanted, "stream")
            .where("sequence <= last and record_ns >= start_ns")
            .select("link", F.explode("_causes").alias("cause"))
            .groupBy("link", "cause.stream")
            .agg(F.max("cause"))
        )
        return [(links[at], Cause(*cause)) for at, _, cause in sorted(latest.collect())]

    def _resolve(self, causes: list[tuple[CauseLink, Cause]]) -> Iterator[CauseLink]:
        rows = self._windows.of_streams({cause.stream for _, cause in causes})
        rows = rows.where(F.col("_sequence").isin([cause.sequence for _, cause in causes]))
        messages = sorted(CausalRow(*row) for row in rows.select(*CausalRow._fields).collect())
        found = {(each.stream, each.sequence): each for each in messages}
        for reader, cause in causes:
            effect = reader.effect
            hops = reader.hops + 1
            message = found.get((cause.stream, cause.sequence))
            shared = parse_shared(cause.topic)
            topic = shared[0] if shared else cause.topic
            name, prefix = (message.topic, message.domain) if message else (topic, "")
            if self._findings.excludes(name, prefix):
                if shared:  # the stream has other topics too
                    self._hops[effect].setdefault(cause.stream, hops)
                continue
            if message is not None and message.record_ns >= self._windows.start_ns(effect):
                yield self._findings.add(reader, message, hops, "recorded")
                continue
            self._hops[effect].setdefault(cause.stream, hops)
            self._findings.topics.add((effect, topic))
            self._findings.warn(topic, "absent")
