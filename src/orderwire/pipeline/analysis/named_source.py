"""Resolves a command line's SOURCE to files, a lake or a topic. Needs no Spark."""

import re
from collections.abc import Mapping
from typing import TypeAlias

import msgspec

from orderwire.base.paths import UnsupportedLocationError
from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.names import any_name
from orderwire.trace.errors import TraceError

EVENTS = "events"
_LOG = "_delta_log"
_TOPIC = re.compile(
    r"(?P<topic>[A-Za-z0-9._-][A-Za-z0-9._/-]{0,248})@(?P<servers>[^@/]+:\d+(,[^@/]+:\d+)*)"
)


class NamedTopic(msgspec.Struct, frozen=True):
    """TOPIC@HOST:PORT,…"""

    topic: str
    servers: str
    more: Mapping[str, str] = {}
    """Additional librdkafka properties, such as TLS and SASL settings."""

    @property
    def client(self) -> list[tuple[str, str]]:
        """All properties of a client that reads the topic."""
        return [("bootstrap.servers", self.servers), *self.more.items()]

    def __str__(self) -> str:
        return f"{self.topic}@{self.servers}"


Named: TypeAlias = Location | Lake | NamedTopic


def named_source(source: str | Named, more: Mapping[str, str] | None = None) -> Named:
    """Resolve a source to a file or folder, a lake (or its table `events`), or TOPIC@HOST:PORT.

    `more` has the properties of a topic's client. An already resolved source is returned unchanged.
    Raises TraceError for anything else, including another table of a lake and a lake without
    events.
    """
    if not isinstance(source, str):
        return source
    text = source
    try:
        path = locate(text)
    except UnsupportedLocationError as error:
        raise TraceError(str(error)) from None
    if path.exists():
        return _lake_at(path) or path
    found = _TOPIC.fullmatch(text)
    if found is None:
        raise TraceError(f"{text!r} is neither a file or folder that exists nor TOPIC@HOST:PORT")
    return NamedTopic(any_name(found["topic"]), found["servers"], dict(more or {}))


def _lake_at(path: Location) -> Lake | None:
    if (path / _LOG).is_dir():
        if path.absolute().name != EVENTS:
            raise TraceError(f"{path} is a table of a lake, but not {EVENTS!r}: it holds no trace")
        lake = Lake(path.absolute().parent)
    elif (path / EVENTS / _LOG).is_dir():
        lake = Lake(path)
    else:
        return None
    if not lake.files(EVENTS):
        raise TraceError(f"the lake {lake.root} holds no events yet")
    return lake
