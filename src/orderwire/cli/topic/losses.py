"""Reports the lost offsets among those that a consumer has passed without a record."""

from collections.abc import Mapping

import click

from orderwire.cli.shell.output import progress
from orderwire.kafka.clients.reader import Key, key_of
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.kafka_client import FIXED_SETTINGS, KafkaClient, Polled
from orderwire.pipeline.log.offsets import OffsetRange, TopicPartition, refuse_unanswered


class TopicLosses:
    """Follows a consumer that starts at the beginning. It connects only after a gap."""

    def __init__(self, config: Mapping[str, str]) -> None:
        self.found: list[OffsetRange] = []
        self._config = {key: value for key, value in config.items() if key not in FIXED_SETTINGS}
        self._client: KafkaClient | None = None
        self._positions: dict[Key, int] = {}
        self._unchecked: dict[TopicPartition, range] = {}
        """From the first to the last gap since the last report."""

    def at_record(self, record: Polled) -> None:
        """Advance past a record."""
        self._advance(key_of(record), record.offset(), 1)

    def at_ends(self, ends: Mapping[Key, int]) -> None:
        """Advance to the ends of these partitions, unless later records have passed them."""
        for key, end in ends.items():
            if end > self._positions.get(key, 0):
                self._advance(key, end, 0)

    def _advance(self, key: Key, offset: int, records: int) -> None:
        position = self._positions.get(key, 0)
        self._positions[key] = offset + records
        if position < offset:
            where = TopicPartition(*key)
            earlier = self._unchecked.get(where)
            self._unchecked[where] = range(earlier.start if earlier else position, offset)

    def report(self) -> None:
        """Print the losses since the last call. Raises ClickException."""
        if not self._unchecked:
            return
        try:
            lost = self._look_up()
        except PipelineError as error:
            raise click.ClickException(f"cannot check for lost records: {error}") from None
        for topic, partition, start, end in lost:
            progress(f"{topic}-{partition}: offsets {start} to {end - 1} were lost to corruption")
        self.found += lost
        self._unchecked = {}

    def _look_up(self) -> list[OffsetRange]:
        self._client = self._client or KafkaClient(self._config.items())
        bounds = self._client.bounds(self._unchecked)
        refuse_unanswered(self._unchecked, bounds)
        retained = [
            OffsetRange(*where, max(gaps.start, bounds[where].low), gaps.stop)
            for where, gaps in self._unchecked.items()
        ]
        return self._client.lost_offsets(retained)

    def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            self._client.close()
