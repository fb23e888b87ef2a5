"""The readings of a line of InfluxDB's line protocol."""

from orderwire.pipeline.decoding.formats.tags.line_protocol import points
from orderwire.pipeline.decoding.formats.tags.values import number_and_text
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.reader import EntryReader, Row

_DEFAULT_POLICIES = ("", "autogen", "default")


class PointReader(EntryReader):
    """Reads InfluxDB's line protocol. An export's database is the default topic."""

    def read(self, context: EntryContext, text: str) -> list[Row]:
        """See `EntryReader.read`."""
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
        series = self.times_for(topic)(point.time), topic, point.measurement, tuple(point.tags)
        comma = self.settings.decimal_comma
        fields = [(name, *number_and_text(value, comma=comma)) for name, value in point.fields]
        return self.point_rows(series, fields, named)
