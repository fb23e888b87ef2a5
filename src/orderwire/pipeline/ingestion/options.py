"""The options of an ingest of topics, as one validated value.

The public functions and the command line build it from their arguments by name. A new option is
therefore a field here, an argument of the functions that take it, and a flag of the same name.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from threading import Event
from typing import Any, Literal, Self

from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.decoding.assembly import format_of
from orderwire.pipeline.decoding.options import PayloadOptions, fields_among
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.progress import Progress
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.selection import WantedTopics
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT, TopicSource
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.spark import compat
from orderwire.pipeline.views.calendar import checked_shifts

Transform = Callable[[DataFrame], DataFrame]


@dataclass(frozen=True, kw_only=True)
class IngestOptions:
    """The arguments of `ingest_table`, `ingest_fleet` or `ingest`, under the same names.

    Raises:
        OptionError: A value is invalid, or the options contradict each other.
    """

    # Which records to read.
    source: TopicSource
    topics: tuple[str, ...] = ()
    topic_pattern: str | None = None
    exclude: tuple[str, ...] = ()
    trace_topics: tuple[str, ...] = ()

    # How the loop runs.
    interval_s: float | Literal["auto"] | None = None
    alarm_topics: tuple[str, ...] = ()
    stop: Event = field(default_factory=Event)
    recovery: Recovery = field(default_factory=Recovery)
    maintenance: Maintenance | None = None
    on_progress: Callable[[Progress], None] | None = None

    # How records become the rows of typed tables.
    payload: PayloadOptions = field(default_factory=PayloadOptions)
    table: str = ""
    table_per: Literal["topic", "type"] = "topic"
    transform: Transform | None = None
    partition_by: tuple[str, ...] = ()
    upsert: bool = False
    freeze_types: bool | None = None
    trim_headers: bool = False
    shifts: tuple[str, ...] = ()
    dead_letters_max: int | None = None
    retry_dead_letters: bool = False

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> Self:
        """Take the options, and those of `payload`, from a function's or a command's arguments.

        None selects the default. A single string is accepted in place of several.
        """
        payload = PayloadOptions(**fields_among(PayloadOptions, arguments))
        return cls(payload=payload, **fields_among(cls, arguments))

    def __post_init__(self) -> None:
        self._check_trigger()
        if self.source.rows_max is not None and not self.source.rows_max > 0:
            raise OptionError(f"rows_max={self.source.rows_max} must be positive")
        if self.dead_letters_max is not None and self.dead_letters_max < 0:
            raise OptionError(f"dead_letters_max={self.dead_letters_max} must not be negative")
        if self.table_per not in ("topic", "type"):
            raise OptionError(f"table_per={self.table_per!r}; expected 'topic' or 'type'")
        self.payload.check()
        name = self.payload.payload_format
        if checked_shifts(self.shifts) and name != "tags":
            raise OptionError("option --shifts needs --format tags")
        if self.partition_by and format_of(self.payload).table_columns is not None:
            raise OptionError(f"--format {name} keeps its files by day; omit --partition-by")
        if self.upsert and format_of(self.payload).columns is not None:
            raise OptionError(f"--format {name} has fixed columns; omit --upsert")

    def _check_trigger(self) -> None:
        interval_s = self.interval_s
        if isinstance(interval_s, str) and interval_s != "auto":
            raise OptionError(f"interval_s={interval_s!r}; expected a number of seconds or 'auto'")
        if not isinstance(interval_s, str | None) and not interval_s > 0:
            raise OptionError(f"interval_s={interval_s} must be positive")
        for name in self.alarm_topics:
            if not name or not isinstance(name, str):
                raise OptionError(f"{name!r} is no alarm topic; give a name such as '/alarm'")

    @property
    def follows(self) -> bool:
        """Whether the ingest keeps running after the records that exist now."""
        return self.interval_s is not None

    def check_typed(self, spark: SparkSession) -> None:
        """Raise OptionError unless this session can fill typed tables with these options."""
        if self.source.format != OWN_FORMAT or not compat.has_jvm(spark):
            raise OptionError(
                "a typed ingest needs format orderwire and a session with its own JVM"
            )
        if not self.topics and self.topic_pattern is None:
            raise OptionError("topics is empty; name at least one topic or pattern")

    def wanted(self, *, may_appear: bool = False) -> WantedTopics:
        """Return the selected topics, apart from `trace_topics`. Raises OptionError."""
        is_strict = self.payload.payload_format == "sparkplug"  # others would be dead letters
        return WantedTopics(
            self.topics, self.topic_pattern, may_appear, Exclusion(self.exclude), is_strict
        )
