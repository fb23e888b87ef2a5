"""The built-in views of a tag table, which `catalog` lists.

Each rule is written once, for the SQL port, the console and Spark:

- `series`: which rows are a tag's readings, and in which order.
- `calendar`: the plant's days and shifts.
- `holding`: how long a value holds, given the gaps that `accounts` reads.
- `counters`: the increases of a counter.

`sources` applies the rules to DuckDB's rows, with `rows`, `last` and `sequences`. `frames` applies
them in Spark. Times are microseconds since 1970, and ends are exclusive.
"""
