"""One page of a tag table's tags, each with its last reading."""

import time
from collections.abc import Iterator, Sequence
from functools import lru_cache
from threading import Lock

import pyarrow.parquet as pq

from orderwire.trace.locations import locate, open_input
from orderwire.web.polling import Row
from orderwire.web.tables.scans import Scanner
from orderwire.web.tables.selection import require_tags
from orderwire.web.tables.tag_index import NO_TIME, TagIndex, matching
from orderwire.web.tables.view import TEXT_CHARACTERS_MAX, View

INDEXES_MAX = 6
_VALUE_ROWS = 512
"""Read at a time, because each may hold an image."""
_ORDERS = {
    "tag": [("topic", "ascending"), ("tag", "ascending")],
    "-tag": [("topic", "descending"), ("tag", "descending")],
    "age_s": [("micros", "descending"), ("topic", "ascending"), ("tag", "ascending")],
    "-age_s": [("micros", "ascending"), ("topic", "ascending"), ("tag", "ascending")],
}
_INDEXING = Lock()


@lru_cache(INDEXES_MAX)
def _index(lake: str, table: str, words: tuple[str, ...]) -> TagIndex:
    return TagIndex(words)


def read_tags(table: Scanner, view: View) -> Row:
    """Return the tags that have the words of `q`, whatever the view's time range.

    While there are `unread_files`, the result is preliminary, and the next request reads further.
    """
    require_tags(table)
    words = tuple(dict.fromkeys(view.q.split()))
    with _INDEXING:
        index = _index(view.lake, table.name, ())
        if index.is_cut:  # a search must also find the tags that it lacks
            index = _index(view.lake, table.name, words)
        entries = index.update(table)
        paths = index.paths
        progress = {"files": len(paths), "unread_files": len(index.unread), "more": index.is_cut}
    entries = matching(entries, words).sort_by(_ORDERS[view.sort])
    page = min(view.page, max(0, len(entries) - 1) // view.size)
    shown = entries.slice(page * view.size, view.size).to_pylist()
    wanted: dict[tuple[int, int], list[int]] = {}
    for entry in shown:
        wanted.setdefault((entry["file"], entry["group"]), []).append(entry["row"])
    values = {
        (file, group, row): value
        for (file, group), rows in wanted.items()
        for row, value in _values(paths[file], group, rows)
    }
    listed = [_row(each, values[each["file"], each["group"], each["row"]]) for each in shown]
    return {"rows": listed, "total": len(entries), "page": page, **progress}


def _values(path: str, group: int, rows: Sequence[int]) -> Iterator[tuple[int, Row]]:
    """Yield these rows of a row group, with short texts and with the size of their bytes."""
    columns = ["number", "text", "bytes", "quality"]
    first = 0
    with open_input(locate(path)) as opened:
        file = pq.ParquetFile(opened, buffer_size=1 << 20, pre_buffer=False)
        for batch in file.iter_batches(_VALUE_ROWS, [group], columns, use_threads=False):
            for row in rows:
                if first <= row < first + len(batch):
                    yield row, _brief(batch.slice(row - first, 1).to_pylist()[0])
            if (first := first + len(batch)) > max(rows):
                return


def _brief(value: Row) -> Row:
    data = value.get("bytes")
    return {
        "number": value.get("number"),
        "text": _shortened(value.get("text")),
        "size_bytes": None if data is None else len(data),
        "quality": _shortened(value.get("quality")),
    }


def _shortened(text: str | None) -> str | None:
    return f"{text[:TEXT_CHARACTERS_MAX]}…" if text and len(text) > TEXT_CHARACTERS_MAX else text


def _row(entry: Row, value: Row) -> Row:
    time_ms = None if entry["micros"] == NO_TIME else entry["micros"] // 1_000
    return {
        "topic": entry["topic"],
        "tag": entry["tag"],
        "time_ms": time_ms,
        "age_s": None if time_ms is None else round(time.time() - time_ms / 1_000, 3),
        **value,
    }
