"""One page of a tag table's tags, each with its last reading."""

import time
from collections.abc import Sequence

from orderwire.base import NS_PER_MS
from orderwire.pipeline.decoding.formats.tags.readings import AHEAD_MS_MAX
from orderwire.pipeline.storage.reader.extremes import COLUMNS
from orderwire.pipeline.storage.reader.scans import PLACE, Scan, ScanCondition
from orderwire.pipeline.storage.reader.spelling import literal, quoted
from orderwire.server.console.polling import Row
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.selection import any_of, require_tags
from orderwire.server.console.tables.view import TEXT_CHARACTERS_MAX, TIME_US_MAX, View

TAGS_MAX = 200_000
"""Beyond this, the topics with the most tags lose their oldest ones."""
UPDATE_S = 1.0
"""A request starts to read no further files after this time."""
SEARCHED_US = 31 * 86_400 * 10**6
"""How far a tag is searched back if its newest reading is from the future."""
_ORDERS = {
    "tag": [("topic", "ascending"), ("tag", "ascending")],
    "-tag": [("topic", "descending"), ("tag", "descending")],
    "age_s": [("micros", "descending"), ("topic", "ascending"), ("tag", "ascending")],
    "-age_s": [("micros", "ascending"), ("topic", "ascending"), ("tag", "ascending")],
}
_RECORDED = "_timestamp_ms"
_NO_TIME = -(2**62)
_MICROS = f'coalesce(epoch_us(t."_time"), {_NO_TIME})'


def read_tags(table: Scanner, view: View) -> Row:
    """Return the tags that have the words of `q`, whatever the view's time range.

    While there are `unread_files`, the result is preliminary, and the next request reads further.
    """
    require_tags(table)
    words = [f"lower({literal(word)})" for word in dict.fromkeys(view.q.split())]
    scan = Scan(table.name, COLUMNS, only_extremes=True)
    known = table.reading.extremes(scan, UPDATE_S)
    searched = table.reading.select(scan, known.left_out if words else [])
    conditions = ["topic IS NOT NULL", "tag IS NOT NULL"]
    conditions += (f"(contains(lower(topic), {it}) OR contains(lower(tag), {it}))" for it in words)
    entries = table.run(
        f"SELECT topic, tag, max({_MICROS}) AS micros FROM ({known.query} UNION ALL {searched}) t "
        f"WHERE {' AND '.join(conditions)} GROUP BY topic, tag "
        "ORDER BY row_number() OVER (PARTITION BY topic ORDER BY micros DESC, tag), micros DESC, "
        f"topic LIMIT {TAGS_MAX + 1}"
    )
    is_cut = len(entries) > TAGS_MAX or bool(known.left_out and not words)
    entries = entries[:TAGS_MAX].sort_by(_ORDERS[view.sort])
    page = min(view.page, max(0, len(entries) - 1) // view.size)
    shown = entries.slice(page * view.size, view.size).to_pylist()
    values = _values(table, [each for each in shown if each["micros"] != _NO_TIME])
    values |= _values(table, [each for each in shown if each["micros"] == _NO_TIME])
    readings = _without_future(table, [values[tuple(each.values())] for each in shown])
    return {
        "rows": list(map(_row, readings)),
        "total": len(entries),
        "page": page,
        "files": len(table.files),
        "unread_files": len(known.unread),
        "more": is_cut,
    }


def _without_future(table: Scanner, readings: Sequence[Row]) -> list[Row]:
    """Replace each reading from the future by its tag's last one that is not, if that is recent."""
    if not (ahead := [each for each in readings if each["is_ahead"]]):
        return list(readings)
    since_us = min(time.time_ns() // 1_000, *(each["micros"] for each in ahead)) - SEARCHED_US
    pairs = (
        f't."topic" = {literal(each["topic"])} AND t."tag" = {literal(each["tag"])}'
        for each in ahead
    )
    conditions = [any_of(pairs), f"NOT {_is_ahead(table)}"]
    rows = table.rows(max(0, since_us), TIME_US_MAX, ['t."topic"', 't."tag"'], conditions)
    entries = table.run(f"SELECT topic, tag, max(micros) AS micros FROM {rows} GROUP BY topic, tag")
    found = {key[:2]: row for key, row in _values(table, entries.to_pylist()).items()}
    return [found.get((each["topic"], each["tag"]), each) for each in readings]


def _is_ahead(table: Scanner) -> str:
    """Return whether a reading is dated well after its record, or after now."""
    limits = [str(time.time_ns() // NS_PER_MS)]
    if _RECORDED in table.reading.schema(table.name).names:
        limits.append(f"t.{quoted(_RECORDED)}")
    return f"({_MICROS} // 1000 - {AHEAD_MS_MAX} > least({', '.join(limits)}))"


def _values(table: Scanner, entries: Sequence[Row]) -> dict[tuple[object, ...], Row]:
    """Return the readings of these entries, of which all or none have a time.

    Among readings of the same time, the highest position wins, and then the last one written.
    """
    if not entries:
        return {}
    topics = [*{literal(each["topic"]) for each in entries}]
    if entries[0]["micros"] == _NO_TIME:
        of_time, where = ScanCondition("_time", "is null", []), 't."_time" IS NULL'
    else:
        times = [*{f"make_timestamp({each['micros']})" for each in entries}]
        of_time, where = ScanCondition("_time", "=", times), f't."_time" IN ({", ".join(times)})'
    key = f't."topic", t."tag", {_MICROS}'
    length = TEXT_CHARACTERS_MAX + 1
    selected = (
        f'{key} AS micros, t."number", left(t."text", {length}) AS text, '
        f'octet_length(t."bytes") AS size_bytes, left(t."quality", {length}) AS quality, '
        f"{_is_ahead(table)} AS is_ahead"
    )
    scan = table.scan([selected, table.position], [of_time, ScanCondition("topic", "=", topics)])
    files = sorted(table.reading.files(scan), key=lambda file: file.written_ms)
    rows = table.reading.select(scan._replace(columns=[*scan.columns, PLACE]), files)
    wanted = (f"({literal(it['topic'])}, {literal(it['tag'])}, {it['micros']})" for it in entries)
    found = table.run(
        f"SELECT DISTINCT ON ({key}) {selected} FROM ({rows}) t WHERE {where} "
        f"AND t.topic IN ({', '.join(topics)}) AND ({key}) IN (VALUES {', '.join(wanted)}) "
        f"ORDER BY ({table.position}, {quoted(PLACE)}) DESC"
    )
    return {(row["topic"], row["tag"], row["micros"]): row for row in found.to_pylist()}


def _shortened(text: str | None) -> str | None:
    return f"{text[:TEXT_CHARACTERS_MAX]}…" if text and len(text) > TEXT_CHARACTERS_MAX else text


def _row(reading: Row) -> Row:
    time_ms = None if reading["micros"] == _NO_TIME else reading["micros"] // 1_000
    return {
        "topic": reading["topic"],
        "tag": reading["tag"],
        "time_ms": time_ms,
        "age_s": None if time_ms is None else round(time.time() - time_ms / 1_000, 3),
        "number": reading["number"],
        "text": _shortened(reading["text"]),
        "size_bytes": reading["size_bytes"],
        "quality": _shortened(reading["quality"]),
    }
