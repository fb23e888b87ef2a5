"""Checks the tables of `align`, and converts them to and from one table with fixed column names."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import reduce
from numbers import Integral, Real
from typing import NamedTuple

import pandas as pd  # type: ignore[import-untyped]
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from orderwire.pipeline.errors import OptionError

ROBOT = "_robot"
_FAMILIES = {
    **dict.fromkeys(("tinyint", "smallint", "int", "bigint"), "integer"),
    **dict.fromkeys(("float", "double"), "floating-point"),
}
"""The types that can be compared with each other."""
_AS_NUMBER = {
    "timestamp": "unix_micros({})",
    "timestamp_ntz": "bigint(cast({} - timestamp_ntz'1970-01-01' as decimal(20, 6)) * 1000000)",
    "date": "unix_date({}) * 86400000000",
    "integer": "bigint({})",
    "floating-point": "nanvl(double({}), null)",
}


class _Table(NamedTuple):
    label: str
    frame: DataFrame

    def indexes(self, name: str) -> list[int]:
        return [at for at, each in enumerate(self.frame.columns) if each.lower() == name.lower()]

    def index_of(self, name: str) -> int:
        found = self.indexes(name)
        if len(found) != 1:
            raise OptionError(
                f"table {self.label} needs exactly one column {name!r}, but has "
                f"{', '.join(self.frame.columns)}; select it, or name other columns in on= and by="
            )
        return found[0]

    def has_robots(self) -> bool:
        """A DataFrame of the data source has the column even if no row has a robot."""
        return not self.frame.where(F.col(ROBOT).isNotNull()).isEmpty()

    def decoded(self) -> "_Table":
        """Leave out the data source's rows for records that did not fit its schema."""
        if not {("_error", "string"), ("_raw", "binary")} <= set(self.frame.dtypes):
            return self
        return self._replace(frame=self.frame.where("_error is null or _raw is null"))


class Inputs:
    """The tables to align. Raises OptionError."""

    def __init__(
        self, left: DataFrame, others: Sequence[object], on: str, by: str | Sequence[str] | None
    ) -> None:
        self._tables = list(_labelled([left, *others]))
        if len(self._tables) < 2:
            raise OptionError("align needs at least two tables")
        self._tables[1:] = [table.decoded() for table in self._tables[1:]]
        if by is None:
            by = self._default_keys()
        self._on, self._by = on, [by] if isinstance(by, str) else list(by)
        for name in self._by:
            self._common_type(name)
        self._time_type = self._common_type(on)
        if self._time_type not in _AS_NUMBER:
            raise OptionError(
                f"column {on!r} has type {self._time_type}; cast it to timestamp, date, long or "
                "double"
            )
        self.distance_type = "double" if self._time_type == "floating-point" else "decimal(20, 0)"
        """A type in which the difference of two times cannot overflow."""
        self.keys = [f"key{at}" for at in range(len(self._by))]
        self.others = [f"table{at}" for at in range(1, len(self._tables))]
        self._result = list(self._result_columns())

    def distance_limit(self, tolerance: object) -> float | None:
        """Convert a tolerance to the unit of the column `time`."""
        if tolerance is None:
            return None
        if self._time_type in _FAMILIES.values():
            if isinstance(tolerance, Real) and float(tolerance) >= 0:
                return int(tolerance) if isinstance(tolerance, Integral) else float(tolerance)
            raise OptionError(
                f"tolerance must be a number of at least 0 in the unit of column {self._on!r}, not "
                f"{tolerance!r}"
            )
        duration = tolerance
        if isinstance(tolerance, str) and tolerance.strip()[-1:].isalpha():  # it has a unit
            with suppress(ValueError, OverflowError):
                duration = pd.Timedelta(tolerance)
        if isinstance(duration, timedelta) and duration >= timedelta(0):
            return min(duration // timedelta(microseconds=1), 2**63 - 1)
        raise OptionError(
            f"tolerance must be a non-negative timedelta or text like '50ms', not {tolerance!r}"
        )

    def stacked(self) -> DataFrame:
        """Return the rows of all tables.

        Each has `keys`, its `time` as a number, its `position` in its table, and `is_left`. Its
        time and columns are in a struct, which is `table0` or one of `others`.
        """
        frames = []
        for number, table in enumerate(self._tables):
            names = [f"c{at}" for at in range(len(table.frame.columns))]
            time = _AS_NUMBER[self._time_type].format(names[table.index_of(self._on)])
            rows = table.frame.toDF(*names).withColumn("time", F.expr(time))
            if number:
                rows = rows.where("time is not null")
            keys = [names[table.index_of(name)] for name in self._by]
            frames.append(
                rows.selectExpr(
                    *(f"{column} as {key}" for column, key in zip(keys, self.keys, strict=True)),
                    "time",
                    "monotonically_increasing_id() as position",
                    f"{number == 0} as is_left",
                    f"struct(*) as table{number}",
                )
            )
        return reduce(lambda a, b: a.unionByName(b, allowMissingColumns=True), frames)

    def unstacked(self, rows: DataFrame) -> DataFrame:
        """Turn the structs of `stacked` into the result's columns."""
        return rows.select(self._result)

    def _default_keys(self) -> list[str]:
        lacking = [table.label for table in self._tables if not table.indexes(ROBOT)]
        if lacking and any(table.indexes(ROBOT) and table.has_robots() for table in self._tables):
            raise OptionError(
                f"table {lacking[0]} has no column {ROBOT}, but another has; select it, or pass "
                "by=[] to match rows of any robot"
            )
        return [] if lacking else [ROBOT]

    def _common_type(self, name: str) -> str:
        types = [table.frame.dtypes[table.index_of(name)][1] for table in self._tables]
        families = {_FAMILIES.get(each, each) for each in types}
        if len(families) > 1:
            raise OptionError(f"column {name!r} has the types {', '.join(types)}; cast it to one")
        return families.pop()

    def _result_columns(self) -> Iterator[Column]:
        shared = {name.lower() for name in (self._on, *self._by)}
        taken: set[str] = set()
        for number, table in enumerate(self._tables):
            earlier = set(taken)
            taken.update(map(str.lower, table.frame.columns))
            for at, given in enumerate(table.frame.columns):
                if number and given.lower() in shared:
                    continue
                name = f"{given}_{table.label}" if given.lower() in earlier else given
                if name != given and name.lower() in taken:
                    raise OptionError(
                        f"column {given!r} of table {table.label} would become {name!r}, which is "
                        "taken too; rename it, or name the table, as in {'odom': odom}"
                    )
                taken.add(name.lower())
                yield F.col(f"table{number}.c{at}").alias(name)


def _labelled(arguments: Sequence[object]) -> Iterator[_Table]:
    named: list[tuple[str | None, object]] = []
    for argument in arguments:
        if isinstance(argument, Mapping):
            named += argument.items()
        elif isinstance(argument, list | tuple):
            named += [(None, each) for each in argument]
        else:
            named.append((None, argument))
    for position, (name, frame) in enumerate(named, 1):
        if not isinstance(frame, DataFrame):
            raise OptionError(
                f"expected a Spark DataFrame, not {type(frame).__name__}; open a table with "
                "lake.read(spark, NAME)"
            )
        if frame.isStreaming:
            raise OptionError("a stream's matches are not final; use spark.read, or foreachBatch")
        yield _Table(name or str(position), frame)
