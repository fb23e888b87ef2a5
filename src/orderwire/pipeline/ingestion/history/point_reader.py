"""The readings of a line of InfluxDB's line protocol."""

from functools import lru_cache

from orderwire.pipeline.decoding.formats.tags.line_protocol import points, tag_of
from orderwire.pipeline.decoding.formats.tags.values import number_and_text
from orderwire.pipeline.ingestion.history.entries import Context
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.reader import CACHE_SIZE, Reader, Row, checked_name

_DEFAULT_POLICIES = ("", "autogen", "default")


class PointReader(Reader):
    """Reads InfluxDB's line protocol. An export's database is the default topic."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._tag_of = lru_cache(CACHE_SIZE)(tag_of)

    def read(self, context: Context, text: str) -> list[Row]:
        """See `Reader.read`."""
        try:
            (point,) = points(text)
        except ValueError:
            raise LineError("{} is not line protocol; correct or remove it", text.strip()) from None
        if point.time is None:
            raise LineError("{} has no timestamp; append one", text.strip())

        def named(name: str) -> str:
            fields = {"database": context.database, "measurement": point.measurement}
            return (fields | dict(point.tags)).get(name, "")

        # Another retention policy usually has means of the same series.
        policy = "" if context.retention_policy in _DEFAULT_POLICIES else context.retention_policy
        topic = self.topic_of(named, "" if self.options.topic else context.database, policy)
        time_us = self.time_of(point.time)
        tags = tuple(point.tags)
        rows: list[Row] = []
        for field, value in point.fields:
            tag = checked_name(self._tag_of(point.measurement, tags, field))
            number, word = number_and_text(value, comma=self.settings.decimal_comma)
            rows.append((time_us, topic, tag, number, word, None, None))
        return rows
