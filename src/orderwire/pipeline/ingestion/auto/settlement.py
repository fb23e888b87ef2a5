"""Keeps losses visible in the account while other records wait for their commit.

The missing last samples of a stream are lost only if the tables have caught up with the log. With
deferred commits that is rarely so. It is enough, however, that the stream had nothing left to
upload at the last commit, and that its status has not changed since.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from orderwire.pipeline.account.evidence import SettledSurvey
from orderwire.pipeline.account.readings import Surveyed
from orderwire.records.status.runs import StatusSource


class Settlement:
    """The streams that have been quiet since the last survey whose records did not wait."""

    def __init__(self) -> None:
        self._ends: dict[str, dict[int, int]] = {}
        self._quiet: set[tuple[int, ...]] = set()
        """The id and the progress of each stream that had nothing to upload at that survey."""
        self._active: dict[str, set[int]] = defaultdict(set)
        """The other streams, by Kafka topic. They stay listed if their run is forgotten."""

    def annotate(
        self, logs: Mapping[str, Surveyed], sources: Iterable[StatusSource], *, is_waiting: bool
    ) -> dict[str, Surveyed]:
        """Return a survey with its `settled`, given the status that was read before it."""
        if not is_waiting:
            self._ends = {name: log.ends for name, log in logs.items()}
            self._quiet.clear()
            self._active.clear()
        for source in sources:
            for stream in source.streams().values():
                progress = stream.id, stream.last, stream.acknowledged, stream.held
                if not is_waiting and stream.held <= stream.acknowledged:
                    self._quiet.add(progress)
                if progress not in self._quiet:
                    self._active[stream.kafka_topic].add(stream.id)
        annotated = dict(logs)
        for name, ends in self._ends.items():
            if ends != logs[name].ends:
                settled = SettledSurvey(ends, frozenset(self._active[name]))
                annotated[name] = replace(logs[name], settled=settled)
        return annotated
