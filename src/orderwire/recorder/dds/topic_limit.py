"""Limits the topics that the bridge reads at once, and with them its memory."""

from collections import Counter

from orderwire.recorder.dds.endpoints import DdsEndpoint
from orderwire.recorder.report import Report

TOPICS_MAX = 4_096
_PROBLEM = "too_many_topics"


class TopicLimit:
    """Counts the topics that have a writer. Further writers wait until another topic has none."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._admitted: dict[int, str] = {}
        self._writers: Counter[str] = Counter()
        self._refused: dict[int, DdsEndpoint] = {}
        self._problem: str | None = None

    def admit(self, writer: DdsEndpoint) -> bool:
        """Return whether to read a writer that has appeared."""
        topic = writer.profile.topic
        if topic in self._writers or len(self._writers) < TOPICS_MAX:
            self._refused.pop(writer.handle, None)
            self._writers[topic] += writer.handle not in self._admitted
            self._admitted[writer.handle] = topic
            return True
        self._refused[writer.handle] = writer
        if self._problem is None:
            self._problem = (
                f"more than {TOPICS_MAX} topics match --in, and further ones are not read; use "
                "--exclude, or divide the topics among several bridges"
            )
            self._report.set_problem(_PROBLEM, self._problem)
            self._report.gap(f"the first topic that is not read is {topic!r}", reason=None)
        return False

    def leave(self, handle: int) -> None:
        """Record that a writer has left."""
        self._refused.pop(handle, None)
        if (topic := self._admitted.pop(handle, None)) is not None:
            self._writers[topic] -= 1
            if not self._writers[topic]:
                del self._writers[topic]

    def retry(self) -> list[DdsEndpoint]:
        """Return the refused writers that are admitted now."""
        if not self._refused:
            self._problem = None
        self._report.set_problem(_PROBLEM, self._problem)  # also for the run after a rejoin
        return [each for each in list(self._refused.values()) if self.admit(each)]
