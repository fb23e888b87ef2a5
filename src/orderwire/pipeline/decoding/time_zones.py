"""The option `time_zone`: a `ZONE` for all topics, and a `PATTERN=ZONE` for some of them."""

from collections.abc import Iterable
from functools import lru_cache

import numpy as np
import pyarrow as pa

from orderwire.base.zones import zone_named
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.records.names import split_key, topic_name

_TOPICS_MAX = 65_536


def checked_zones(given: Iterable[str] | str | None) -> tuple[str, tuple[str, ...]]:
    """Return the zone without a pattern or "", and each `PATTERN=ZONE`. Raises OptionError."""
    zones: dict[str, str] = {}
    for each in [given] if isinstance(given, str) else given or ():
        pattern, has_pattern, zone = map(str.strip, each.rpartition("="))
        try:
            zone_named(zone)
        except ValueError:
            raise OptionError(
                f"unknown time zone {zone!r}; expected a name such as Europe/Berlin, or an offset "
                "such as +01:00"
            ) from None
        if has_pattern and not pattern:
            raise OptionError(f"time zone {each!r} has no pattern; write it like 'tele/#=UTC'")
        if zones.setdefault(pattern, zone) != zone:
            raise OptionError(
                f"time zones {zones[pattern]!r} and {zone!r} apply to the same topics; give each "
                "further zone a pattern of its own, as in 'tele/#=UTC'"
            )
    default = zones.pop("", "")
    Exclusion(zones)  # it checks the patterns
    return default, tuple(map("=".join, zones.items()))


@lru_cache(_TOPICS_MAX)
def zone_of(topic_zones: tuple[str, ...], name: str) -> str:
    """Return the zone of the first pattern that matches an Orderwire topic, or ""."""
    pairs = (each.rpartition("=") for each in topic_zones)
    return next((zone for pattern, _, zone in pairs if Exclusion(pattern).covers(name)), "")


def zone_of_key(topic_zones: tuple[str, ...], key: bytes) -> str:
    """Like `zone_of`, for a value of `topic_keys`, which may be the name of a Kafka topic."""
    name, _ = split_key(key)
    return zone_of(topic_zones, topic_name(name) or name) if name else ""


def zones_of_keys(topic_zones: tuple[str, ...], keys: pa.Array) -> np.ndarray:
    """Like `zone_of_key`, for each record."""
    distinct = keys.dictionary_encode()
    zones = np.array([zone_of_key(topic_zones, each) for each in distinct.dictionary.to_pylist()])
    of_records: np.ndarray = zones[distinct.indices.to_numpy()]
    return of_records
