"""A table with awkward partition values and far dates, and what must hold after each change."""

from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.compute as pc
from lake_filters import append, write

from orderwire.pipeline.storage.parts import file_batches

CITIES = [
    *("São Paulo", "Côte d'Ivoire", "日本𠮷", "a b", "a%20b", "a+b", "a/b=c", None),
    'x#?[]{}^|"<>`\\:;&$,@!~()*😀',
]
MOMENTS = [
    datetime(9999, 12, 31, 23, 59, 59, 999_999, UTC),
    datetime(1, 1, 1, tzinfo=UTC),
    datetime(2024, 3, 9, 16, 0, 0, 123_456, UTC),
]
TIME = pa.timestamp("us", "UTC")
SCHEMA = pa.schema(
    {
        "id": pa.int64(),
        "city": pa.string(),
        "valid_to": TIME,
        "inner": pa.struct(
            {"at": TIME, "all": pa.list_(pa.field("element", TIME)), "by": pa.map_("string", TIME)}
        ),
        "count": pa.int32(),
    }
)


class Cities:
    """The table `t`, and the rows that it must hold."""

    def __init__(self, lake, cities=CITIES):
        self.lake, self.cities, self.rows, self.batch = lake, cities, {}, 0
        for _ in MOMENTS:
            self.append()

    def append(self):
        at, first = MOMENTS[self.batch % len(MOMENTS)], 100 * self.batch
        inner = {"at": at, "all": [at, None], "by": [("k", at)]}
        rows = [
            {"id": first + number, "city": city, "valid_to": at, "inner": inner, "count": 0}
            for number, city in enumerate(self.cities)
        ]
        schema = self.lake.schema("t") if self.rows else SCHEMA
        append(self.lake, "t", pa.Table.from_pylist(rows, schema), self.batch, ["city"])
        self.rows |= {row["id"]: row for row in rows}
        self.batch += 1

    def update(self, *, widen=False):
        """Replace every file, as an upsert of all keys does, or a change of a column's type."""
        lake, table, schema = self.lake, self.lake.delta("t"), self.lake.schema("t")
        stored = lake.partitions("t")
        rows = pa.Table.from_batches(b for f in stored for b in file_batches(f, schema, stored[f]))
        counts = pc.add(rows["count"], 1).cast("double" if widen else rows["count"].type)
        rows = rows.drop_columns("count").append_column("count", counts)
        files = write(rows, lake.batch_folder("t", "test", self.batch), ["city"])
        change = {"schema": rows.schema} if widen else {"removed": list(stored)}
        lake.rewrite("t", table, files, "test", self.batch, **change)
        self.rows = {key: row | {"count": row["count"] + 1} for key, row in self.rows.items()}
        self.batch += 1

    def check(self):
        assert self.lake.read_arrow("t").sort_by("id").to_pylist() == [*self.rows.values()]
        assert self.lake.rows("t") == len(self.rows)
        assert self.lake.recorded("t", "test") == self.batch - 1
