"""Tracing as a setting of a participant."""

import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.base.extras import optional_imports

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink


class Trace(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings for tracing the messages that a participant sends, delivers and discards.

    Set exactly one of `path`, `brokers` and `sink`. Each ordering domain is traced under the run id
    `<run>/<label>`, and discovery under `<run>/discovery`.

    Raises:
        LocalProtocolError: The values are invalid or conflict.
    """

    run: str
    """Run name. Use the same name for all participants that are audited together."""
    path: Path | str | None = None
    """An `.arrow` or `.parquet` file, or a directory.

    In a directory the file is `<participant>.arrow`. If that exists, as after a restart, it is
    `<participant>-2.arrow`, and so on. Under an `s3://` URL the name has a random suffix, and the
    object appears when the participant closes.
    """
    brokers: str | None = None
    """Kafka bootstrap servers (`host:port,...`) to publish the trace to."""
    topic: str = "orderwire.trace"
    """Kafka topic for the trace, used with `brokers`."""
    sink: "Sink | None" = None
    """A custom sink. The caller must close it."""
    flush_interval_ms: int = 200
    """Maximum time that an event is buffered, in milliseconds."""
    timer_slack_ms: int = 100
    """Scheduling delay that the audit tolerates before it reports a delivery as overdue.

    Readers never return expired samples, regardless of this value.
    """

    def __post_init__(self) -> None:
        if not self.run:
            raise LocalProtocolError("a trace needs a run name, e.g. Trace(run='test-1', …)")
        given = [name for name in ("path", "brokers", "sink") if getattr(self, name) is not None]
        if len(given) != 1:
            raise LocalProtocolError(
                "a trace needs exactly one of path=, brokers= and sink=, got"
                f" {' and '.join(given) or 'none'}"
            )
        if self.topic != "orderwire.trace" and self.brokers is None:
            raise LocalProtocolError(f"topic={self.topic!r} has no effect without brokers=")
        if self.timer_slack_ms < 0:
            raise LocalProtocolError(f"timer_slack_ms={self.timer_slack_ms} must not be negative")
        if self.flush_interval_ms < 1:
            raise LocalProtocolError(f"flush_interval_ms={self.flush_interval_ms} must be positive")

    @property
    def timer_slack_ns(self) -> int:
        """`timer_slack_ms` in nanoseconds."""
        return self.timer_slack_ms * NS_PER_MS

    @property
    def flush_interval_ns(self) -> int:
        """`flush_interval_ms` in nanoseconds."""
        return self.flush_interval_ms * NS_PER_MS

    def load(self) -> None:
        """Import the tracing libraries in advance, so that they do not stall a running member."""
        with optional_imports():
            from orderwire.trace import writer  # noqa: F401  imports Arrow

            if self.brokers is not None:
                from orderwire.trace import publish  # noqa: F401  imports a client library

    def open(self, participant: str, broker_config: dict[str, Any] | None = None) -> "Sink":
        """Open and return the configured sink.

        Args:
            participant: Participant name, used as the file name if `path` is a directory.
            broker_config: librdkafka properties for `brokers`.

        Raises:
            OSError: The file cannot be created.
            TraceError: The sink cannot be opened.
        """
        if self.sink is not None:
            return self.sink
        from orderwire.base.tabular.locations import locate
        from orderwire.trace import BackgroundSink, open_sink  # imports Arrow
        from orderwire.trace.reader import TRACE_SUFFIXES

        if self.brokers is not None:
            from orderwire.trace.publish import TopicSink  # imports a client library

            return BackgroundSink(
                TopicSink(self.brokers, self.topic, producer_settings=broker_config)
            )
        assert self.path is not None
        path = locate(self.path)
        if path.suffix not in TRACE_SUFFIXES:
            if isinstance(path, Path):
                path.mkdir(parents=True, exist_ok=True)
                path = _free(path, participant)
            else:  # an object's name cannot be reserved
                path /= f"{participant}-{uuid.uuid4().hex[:12]}.arrow"
        return BackgroundSink(open_sink(path))


def _free(folder: Path, participant: str) -> Path:
    """Reserve the first free file name atomically, because other processes may compete for it."""
    path, incarnation = folder / f"{participant}.arrow", 1
    while True:
        try:
            path.touch(exist_ok=False)
        except FileExistsError:
            incarnation += 1
            path = folder / f"{participant}-{incarnation}.arrow"
        else:
            return path
