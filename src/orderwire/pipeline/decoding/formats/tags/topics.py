"""The column `topic`: the publisher's spelling, after the prefix of its bridge."""

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.names import decode, topic_name
from orderwire.pipeline.decoding.formats.sparkplug.births import origin_of
from orderwire.pipeline.decoding.name_columns import header_arrays, name_columns
from orderwire.pipeline.log.order_columns import order_columns
from orderwire.records.bridged import full_name_headers

FULL_NAME_BYTES_MAX = 1_024
"""A longer name stays shortened, because each row repeats it."""


def with_names(records: pa.RecordBatch, *, shared: bool) -> pa.RecordBatch:
    """Add the ordering and name columns. Unnamed records must be `shared`, or of one topic."""
    columns = dict(zip(records.schema.names, records.columns, strict=True))
    if "_causes" not in columns:
        columns |= order_columns(records["topic"], records["partition"], records["headers"])
    if "_topic_name" not in columns:
        columns |= name_columns(records, columns["_stream_topic"], shared=shared)
    return pa.record_batch(columns)


def spelt_topics(records: pa.RecordBatch) -> pa.DictionaryArray:
    """Return the topic of each record that has the name columns."""
    names = pc.coalesce(records["_topic_name"], records["topic"], "").dictionary_encode()
    distinct = names.dictionary.to_pylist()
    spelt = [decode(name) if "%" in name else name for name in distinct]
    indexes = names.indices.to_numpy().copy()
    is_shortened = any("~" in name for name in distinct)
    for header_name in full_name_headers() if is_shortened else ():
        rows, headers = header_arrays(records, header_name)
        for row, header in dict(zip(rows.to_pylist(), headers.to_pylist(), strict=True)).items():
            if full := _unshortened(distinct[indexes[row]], records["_robot"][row].as_py(), header):
                indexes[row] = len(spelt)
                spelt.append(full)
    return pa.DictionaryArray.from_arrays(indexes, pa.array(spelt, pa.string()))


def series_topics(topics: pa.DictionaryArray) -> pa.DictionaryArray:
    """Replace the topic of each Sparkplug birth by that of its data, so a metric is one series."""
    if not pc.match_substring(topics.dictionary, "BIRTH/").true_count:
        return topics
    moved = pa.array(map(_series_topic, topics.dictionary.to_pylist()), pa.string())
    return pa.DictionaryArray.from_arrays(topics.indices, moved)


def _series_topic(topic: str) -> str:
    if "BIRTH/" not in topic or (origin := origin_of(topic)) is None:
        return topic
    levels = topic.split("/")
    at = -2 if origin.device is None else -3
    levels[at] = levels[at].replace("BIRTH", "DATA")
    return "/".join(levels)


def _unshortened(name: str, prefix: str | None, header: bytes) -> str | None:
    """Return the full topic name that a header gives, or None if the header is not valid.

    Any publisher can set the header, so it counts only if it leads to the record's name.
    """
    if len(header) > FULL_NAME_BYTES_MAX:
        return None
    start = f"{prefix}/" if prefix else ""
    full = header.decode(errors="replace")
    short = topic_name(full)
    names = start + short, topic_name(start + decode(short)), topic_name(start + full)
    return start + full if name in names else None
