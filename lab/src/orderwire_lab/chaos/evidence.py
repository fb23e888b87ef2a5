"""Reads the records in a replica's segments, and the offsets that replicas report as lost."""

from collections.abc import Iterable, Mapping
from typing import Any

from orderwire.audit.replicated.visibility import record_name
from orderwire.trace.kafka_batches import records_of


def stored_records(files: Iterable[bytes], end: int) -> tuple[tuple[int, str], ...]:
    """Offset and name of each record below `end` in these segments."""
    return tuple(
        (offset, record_name(key, value, headers))
        for data in files
        for offset, key, value, headers in records_of(data)
        if offset < end
    )


def lost_offsets(replicas: Iterable[Mapping[str, Any]]) -> list[range]:
    """The offsets that these replicas' statuses report as lost, and not only as being repaired."""
    return [
        range(each["from"], each["to"])
        for one in replicas
        for each in one.get("damaged", ())
        if each["state"] in ("lost", "skipped")
    ]
