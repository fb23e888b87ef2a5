"""The page's queries of one table."""

from orderwire.server.console.polling import Row
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.selection import selection_of
from orderwire.server.console.tables.view import TIME_US_MAX, View

LISTED_DEVICES_MAX = 500


class TableVersion(Scanner):
    """One version of a table."""

    def columns(self, view: View) -> Row:
        """Return the table's time column, and the columns and groupings that a view can choose."""
        return {
            "time": self.times[0].name,
            "columns": list(self.numbers),
            "groupings": list(self.groupings),
            "has_tags": self.has_tags,
        }

    def extent(self, view: View) -> Row:
        """Return the time range of the view's tags, or else of all rows, since 1970.

        Its ends are None without a row.
        """
        conditions = [selection_of(self, view).condition] if view.tag else []
        rows = self.rows(start=0, end=TIME_US_MAX, selected=[], conditions=conditions)
        (row,) = self.run(f"SELECT min(micros) AS a, max(micros) AS z FROM {rows}").to_pylist()
        if row["a"] is None:
            return {"start": None, "end": None}
        return {"start": row["a"] // 1_000, "end": row["z"] // 1_000 + 1}

    def devices(self, view: View) -> Row:
        """Return some of the devices that have rows in the time range."""
        if (by := self.grouping(view)) is None:
            return {"devices": [], "more": False}
        names = sorted(name for (name,) in self.distinct([by], view, LISTED_DEVICES_MAX + 1))
        return {"devices": names[:LISTED_DEVICES_MAX], "more": len(names) > LISTED_DEVICES_MAX}
