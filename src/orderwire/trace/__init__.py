"""Write and read event traces as Arrow tables, Arrow IPC files, Parquet files or Kafka records."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from orderwire.trace.background import BackgroundSink
    from orderwire.trace.errors import TraceError, TraceVersionError
    from orderwire.trace.events import NO_ORDER, DiscoveryRun, Event, EventKind, RunSettings
    from orderwire.trace.reader import read_trace, write_trace
    from orderwire.trace.schema import events_from_table, table_from_events
    from orderwire.trace.sinks import MemorySink, Sink, open_sink
    from orderwire.trace.writer import Tracer

__all__ = [
    "NO_ORDER",
    "BackgroundSink",
    "DiscoveryRun",
    "Event",
    "EventKind",
    "MemorySink",
    "RunSettings",
    "Sink",
    "TraceError",
    "TraceVersionError",
    "Tracer",
    "events_from_table",
    "open_sink",
    "read_trace",
    "table_from_events",
    "write_trace",
]

_WHERE = {
    "BackgroundSink": "background",
    "DiscoveryRun": "events",
    "Event": "events",
    "EventKind": "events",
    "MemorySink": "sinks",
    "NO_ORDER": "events",
    "RunSettings": "events",
    "Sink": "sinks",
    "TraceError": "errors",
    "TraceVersionError": "errors",
    "Tracer": "writer",
    "events_from_table": "schema",
    "open_sink": "sinks",
    "read_trace": "reader",
    "table_from_events": "schema",
    "write_trace": "reader",
}


def __getattr__(name: str) -> Any:
    """Import lazily, because Arrow and NumPy cost a process half a second and 40 MB."""
    if name in _WHERE:
        return getattr(import_module(f"{__name__}.{_WHERE[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
