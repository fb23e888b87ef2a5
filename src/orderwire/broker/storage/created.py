"""Distinguishes a standalone broker's lost partition from one that it has not created yet.

A topic is stored before its logs are created, and a crash can come between the two. An empty file
`created/<topic id>-<partition>` therefore records each log that has existed.
"""

from contextlib import suppress
from pathlib import Path

from orderwire.broker.metadata.topics import KafkaTopic


class CreatedLogs:
    """The record of one data directory."""

    def __init__(self, directory: Path) -> None:
        self._topics = directory / "topics"
        self._folder = directory / "created"
        self._is_recorded = self._folder.is_dir()
        """False after release 0.4.0, whose stored partitions all count as created."""

    def _file(self, topic: KafkaTopic, index: int) -> Path:
        return self._folder / f"{topic.topic_id.hex()}-{index}"

    def begin(self) -> None:
        """Start the record, before the first topic is stored."""
        with suppress(OSError):
            self._folder.mkdir(exist_ok=True)

    def add(self, topic: KafkaTopic, index: int) -> None:
        """Record a log. If the disk is full, the next start does so."""
        self.begin()
        with suppress(OSError):
            self._file(topic, index).touch()

    def remove(self, topic: KafkaTopic) -> None:
        """Forget a deleted topic."""
        for index in range(topic.partitions):
            with suppress(OSError):
                self._file(topic, index).unlink()

    def missing(self, topic: KafkaTopic) -> dict[int, Path]:
        """Return a stored topic's partitions whose directory is gone or was emptied."""
        found = {}
        for index in range(topic.partitions):
            path = self._topics / topic.topic_id.hex() / str(index)
            was_created = not self._is_recorded or self._file(topic, index).exists()
            if was_created and not (path.is_dir() and any(path.iterdir())):
                found[index] = path
        return found


def missing_remedy(topic: str, index: int) -> str:
    """Return what an operator can do about a missing partition."""
    return (
        "Restore the directory from a backup, delete the topic, or accept the loss with `orderwire"
        f" log repair --recreate {topic}-{index}:OFFSET`, where OFFSET is at least its former end"
    )
