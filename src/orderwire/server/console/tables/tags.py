"""One page of a tag table's tags, each with its last value."""

import time

from orderwire.pipeline.decoding.formats.tags.readings import QUEUED, REPLAYED
from orderwire.pipeline.storage.reader.extremes import COLUMNS
from orderwire.pipeline.storage.reader.scans import Scan
from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.pipeline.views.last import last_values
from orderwire.pipeline.views.rows import ARRIVAL, SERIES_TOPIC, SeriesNames, TagRows
from orderwire.server.console.polling import Row
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.selection import require_tags
from orderwire.server.console.tables.view import TEXT_CHARACTERS_MAX, View

TAGS_MAX = 200_000
"""Beyond this, the topics with the most tags lose their oldest ones."""
UPDATE_S = 1.0
"""A request starts to read no further files after this time."""
_ORDERS = {
    "tag": [("topic", "ascending"), ("tag", "ascending")],
    "-tag": [("topic", "descending"), ("tag", "descending")],
    "age_s": [("latest", "descending"), ("topic", "ascending"), ("tag", "ascending")],
    "-age_s": [("latest", "ascending"), ("topic", "ascending"), ("tag", "ascending")],
}
_SHOWN = {
    "number": "number",
    "text": f"left(text, {TEXT_CHARACTERS_MAX + 1})",
    "size_bytes": "octet_length(bytes)",
    "quality": f"left(quality, {TEXT_CHARACTERS_MAX + 1})",
    "is_arrival": f"quality IN ('{QUEUED}', '{REPLAYED}') AND micros // 1000 = {ARRIVAL}",
}


def read_tags(table: Scanner, view: View) -> Row:
    """Return the tags that have the words of `q`, whatever the view's time range.

    While there are `unread_files`, the result is preliminary, and the next request reads further.
    """
    require_tags(table)
    rows = TagRows(table.reading, table.name)
    words = [f"lower({literal(word)})" for word in dict.fromkeys(view.q.split())]
    scan = Scan(table.name, COLUMNS, only_extremes=True)
    known = table.reading.extremes(scan, UPDATE_S)
    searched = table.reading.select(scan, known.left_out if words else [])
    # A replayed value is as old as its arrival. Only an order by age needs this scan.
    untimed = [each.file for each in rows.untimed if view.sort.endswith("age_s")]
    times = (
        f"SELECT {SERIES_TOPIC} AS topic, tag, epoch_us(_time) AS micros, micros AS latest "
        f"FROM ({known.query} UNION ALL {searched}) UNION ALL "
        f"SELECT topic, tag, NULL, micros FROM {rows.within(SeriesNames(), [], untimed)}"
    )
    conditions = ["topic IS NOT NULL", "tag IS NOT NULL"]
    conditions += (f"(contains(lower(topic), {it}) OR contains(lower(tag), {it}))" for it in words)
    entries = table.run(
        f"FROM (SELECT topic, tag, max(micros) AS micros, max(latest) AS latest FROM ({times}) "
        f"WHERE {' AND '.join(conditions)} GROUP BY topic, tag) "
        "ORDER BY row_number() OVER (PARTITION BY topic ORDER BY latest DESC, tag), latest DESC, "
        f"topic LIMIT {TAGS_MAX + 1}"
    )
    is_cut = len(entries) > TAGS_MAX or bool(known.left_out and not words)
    entries = entries[:TAGS_MAX].sort_by(_ORDERS[view.sort])
    page = min(view.page, max(0, len(entries) - 1) // view.size)
    shown = entries.slice(page * view.size, view.size)
    found = last_values(rows, shown, _SHOWN).to_pylist() if len(shown) else []
    values = {(each["topic"], each["tag"]): each for each in found}
    return {
        "rows": [_row(values[each["topic"], each["tag"]]) for each in shown.to_pylist()],
        "total": len(entries),
        "page": page,
        "files": len(table.files),
        "unread_files": len(known.unread),
        "more": is_cut,
    }


def _shortened(text: str | None) -> str | None:
    return f"{text[:TEXT_CHARACTERS_MAX]}…" if text and len(text) > TEXT_CHARACTERS_MAX else text


def _row(reading: Row) -> Row:
    time_ms = None if reading["micros"] is None else reading["micros"] // 1_000
    return {
        "topic": reading["topic"],
        "tag": reading["tag"],
        "time_ms": time_ms,
        "is_arrival": bool(reading["is_arrival"]),
        "age_s": None if time_ms is None else round(time.time() - time_ms / 1_000, 3),
        "number": reading["number"],
        "text": _shortened(reading["text"]),
        "size_bytes": reading["size_bytes"],
        "quality": _shortened(reading["quality"]),
    }
