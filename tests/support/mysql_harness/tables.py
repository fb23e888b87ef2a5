"""Small tables with awkward values, for statements that run on both MySQL and the lake."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random

import pyarrow as pa
from deltalake import write_deltalake

from mysql_harness.server import copy_table

INSTANT = pa.timestamp("us", "UTC")
FIRST_EXTREME = 100
"""From this `id` on, the rows of `typed` have the limits of each type."""
_ORDINARY_ROWS = 24
PLANT_START = datetime(2026, 10, 23, tzinfo=UTC)
"""A Friday. Berlin's clocks go back on the Sunday."""


def _instants(*texts):
    return [datetime.fromisoformat(text).replace(tzinfo=UTC) for text in texts]


def _wall_times(*texts):
    return [datetime.fromisoformat(text) for text in texts]


def _dates(*texts):
    return [date.fromisoformat(text) for text in texts]


def _decimals(texts):
    return [Decimal(text) for text in texts.split()]


def _limits(bits):
    return [-(2 ** (bits - 1)), 2 ** (bits - 1) - 1, 1 - 2 ** (bits - 1)]


_COLUMNS = {  # the type, the ordinary values and the extreme ones
    "tiny": (pa.int8(), [0, 1, -1, 2, 3, 7, -3, 12, 5, -2], _limits(8)),
    "small": (pa.int16(), [0, 1, -7, 10, 60, 255, 366, -100, 2026, 31, 4], _limits(16)),
    "medium": (pa.int32(), [0, -1, 2, 15, 86_400, -3_600, 1_000_000, 20_261_025, 99], _limits(32)),
    "big": (
        pa.int64(),
        [0, 1, -5, 25, 1_792_888_200, 1_792_891_800, -86_401, 150, 1_774_746_000, 7, 42, -250],
        [*_limits(64), 2**53 + 1, 20_261_025_023_000],
    ),
    "single": (
        pa.float32(),
        [0.0, 0.1, -1.5, 2.5, 21.37, 100.0, 1234.5678, -0.001, 16_777_216.0, 1 / 3],
        [3.4e38, -3.4e38, 1.2e-38, 1e15],
    ),
    "wide": (
        pa.float64(),
        [
            *(0.0, 0.5, -0.5, 1.5, 2.5, -2.5, 0.1, 0.1 + 0.2, 1.005, 70.0, 77.0, -273.15, 1 / 3),
            *(1e-5, 123_456_789.125, 1_792_888_200.75, 2.675, 1.0),
        ],
        [1.7976931348623157e308, -1e300, 5e-324, 1e15, 1e16, 2.0**63, 1e-15, 123456789012345680.0],
    ),
    "price": (
        pa.decimal128(10, 3),
        _decimals("0 0.5 -0.5 1.5 2.5 -2.5 1.005 19.99 100 -0.001 3 12345.678 0.1"),
        _decimals("9999999.999 -9999999.999"),
    ),
    "exact": (
        pa.decimal128(38, 18),
        _decimals("0 1 -1.5 0.000000000000000001 3.141592653589793238 1000000.5 -0.25"),
        _decimals(f"{'9' * 20}.{'9' * 18} -{'9' * 20}.{'9' * 18} 9223372036854775807.5"),
    ),
    "flag": (pa.bool_(), [True, False], [True, False]),
    "word": (
        pa.string(),
        [
            *("abc", "ABC", "abc ", "", " ", "Abc", "  a b  ", "Größe", "ÄÖÜ", "🤖 robot", "温度"),
            *("hall/heat/state", "a,b,,c", "50%_off", "it's", "a\\b", "abcabc", "ON", "b", "a1b22"),
        ],
        ["abc\t", "line\nbreak\n", "İıſǅ", "e\u0301", "a\0b", '"quoted"', "x" * 300, "ẞ ΣΑΣ ﬁ"],
    ),
    "numeral": (
        pa.string(),
        [
            "0",
            "1",
            "-1",
            "12",
            "1.5",
            "2.5",
            "-0.5",
            " 7",
            "007",
            "1e3",
            "12abc",
            "",
            "x",
            ".5",
            "+3",
        ],
        ["9223372036854775808", "1e400", "0x1A", "1,5", "nan", "inf", "1e", "9007199254740993"],
    ),
    "stamp": (
        pa.string(),
        [
            *("2026-10-25", "2026-10-25 02:30:00", "2026-03-29 02:30:00", "2024-02-29 23:59:59.5"),
            *("2026-01-01T00:00:00", "2025-12-31 12:00:00.000001", "2026-02-01 08:05"),
        ],
        ["2026-02-30", "0000-00-00", "26-1-2", "20261025", "12:30:45", "soon", "", "1.2.2026"],
    ),
    "raw": (pa.binary(), [b"abc", b"", b"\x00\xff", b"ABC", b"abc ", b"12"], [b"\xc3", b"\0"]),
    "day": (
        pa.date32(),
        _dates(
            *("2026-10-25", "2026-03-29", "2024-02-29", "2026-01-31", "2025-12-31", "2026-01-01"),
            *("2021-01-03", "2024-12-30", "2023-01-01", "2000-02-28", "2027-01-02", "2026-08-31"),
        ),
        _dates("1000-01-01", "9999-12-31", "1969-12-31", "1582-10-10", "2038-01-20", "1970-01-01"),
    ),
    "at": (
        INSTANT,
        _instants(
            # Berlin's clock changes, New York's and Lord Howe's.
            *("2026-03-29 00:59:59.999999", "2026-03-29 01:00", "2026-10-25 00:30"),
            *("2026-10-25 00:59:59.5", "2026-10-25 01:00", "2026-10-25 01:30"),
            *("2026-03-08 06:59:59", "2026-03-08 07:00", "2026-11-01 05:30", "2026-11-01 06:30"),
            *("2026-04-04 14:45", "2026-04-04 15:15", "2026-10-03 15:30"),
            *("2025-12-31 23:59:59.999999", "2026-01-01 00:00", "2024-02-29 12:00:00.123456"),
            *("2026-01-31 18:30:00.5", "2026-07-05 22:00:00.000001", "2021-01-03 09:05:07.25"),
        ),
        _instants("1970-01-01 00:00:01", "2038-01-19 03:14:07.499999", "1999-12-31 23:59:59"),
    ),
    "wall": (
        pa.timestamp("us"),
        _wall_times(
            *("2026-03-29 02:30", "2026-10-25 02:30", "2026-10-25 00:00", "2026-03-08 02:30"),
            *("2026-11-01 01:30", "2026-04-05 01:45", "2026-10-04 02:15", "2026-01-31 12:00"),
            *("2025-12-31 23:59:59.999999", "2024-02-29 00:00:00.5", "2026-06-15 13:04:05.06"),
        ),
        _wall_times(
            *("1000-01-01 00:00", "9999-12-31 23:59:59.999999", "1969-12-31 23:59:59.5"),
            *("1970-01-01 00:00", "2100-07-01 12:00"),
        ),
    ),
    "pose": (
        pa.struct({"x": pa.float64(), "name": pa.string(), "ok": pa.bool_(), "n": pa.int64()}),
        [
            {"x": 1.5, "name": "dock", "ok": True, "n": 1},
            {"x": -2.0, "name": 'a "b" ü', "ok": False, "n": -20},
            {"x": None, "name": None, "ok": None, "n": None},
            {"x": 0.1, "name": "12", "ok": True, "n": 0},
        ],
        [{"x": 1e300, "name": "\\\n🤖", "ok": False, "n": 2**63 - 1}],
    ),
    "items": (pa.list_(pa.int64()), [[1, 2, 3], [], [None, 5], [-7]], [[2**63 - 1]]),
    "labels": (
        pa.map_(pa.string(), pa.string()),
        [{"site": "hall", "a": "1"}, {}, {"a b": "c", "a": None}],
        [{"": ""}],
    ),
}


def _typed():
    rng = Random(1)
    extreme_rows = max(len(extremes) for *_, extremes in _COLUMNS.values())
    ids = [*range(_ORDINARY_ROWS), *range(FIRST_EXTREME, FIRST_EXTREME + extreme_rows)]
    columns = {"id": pa.array(ids, pa.int32())}
    for name, (kind, ordinary, extremes) in _COLUMNS.items():
        values = [None, None, *ordinary]
        values += rng.choices(ordinary, k=_ORDINARY_ROWS - 1 - len(values))
        rng.shuffle(values)
        last = [extremes[at % len(extremes)] for at in range(extreme_rows)]
        rng.shuffle(last)
        columns[name] = pa.array([None, *values, *last], kind)
    return pa.table(columns)


def _plant():
    rng, readings = Random(2), []

    def add(topic, tag, step, values):
        for count, value in enumerate(values):
            at = PLANT_START + count * step
            is_text = isinstance(value, str)
            quality = "bad" if count % 17 == 16 else None
            readings.append(
                (at, topic, tag, *((None, value) if is_text else (value, None)), quality)
            )

    celsius = [rng.choice([70.0, 77.0, 64.25, 101.5, -3.5, "unavailable"]) for _ in range(96)]
    add("plant/boiler", "celsius", timedelta(hours=1), celsius)
    add("plant/boiler", "bar", timedelta(seconds=1.5), [3.0 * count for count in range(8)])
    counter = [round(80 + count * 0.7, 1) if count < 20 else count - 20.0 for count in range(30)]
    add("tele/heater/SENSOR", "ENERGY.Total", timedelta(minutes=187, microseconds=250), counter)
    add("tele/heater/SENSOR", "ENERGY.Power", timedelta(minutes=187), [2_000.0, 0.0] * 15)
    add("hall/heat/state", "value", timedelta(hours=7, seconds=0.5), ["ON", "OFF", "on"] * 4)
    add("zigbee2mqtt/Küche 2", "linkquality", timedelta(days=11), [*map(float, range(9))])
    readings.append((None, "hall/heat/state", "value", None, "ON", "replayed"))
    rng.shuffle(readings)
    types = {"_time": INSTANT, "topic": pa.string(), "tag": pa.string(), "number": pa.float64()}
    types |= {"text": pa.string(), "quality": pa.string()}
    table = pa.table(list(zip(*readings, strict=True)), pa.schema(types))
    table = table.add_column(5, "bytes", pa.nulls(len(table), pa.binary()))
    return table.append_column("_offset", pa.array(range(len(table)), pa.int64()))


def _devices():
    topics = ["plant/boiler", "tele/heater/SENSOR", "hall/heat/state", "plant/pump", None]
    rooms = ["Cellar", "Hall", "Hall", None, "Roof"]
    limits = [100.0, 1_500.0, None, 3.5, 0.0]
    return pa.table({"id": [1, 2, 3, 4, 5], "topic": topics, "room": rooms, "high": limits})


def _texts():
    plain = ["", "a", "ab", "aab", "abab", "b a", "A1_", "a-b", "a.b", "[a]", "a^b", "a$b", "{a}"]
    plain += [
        "a:b",
        "a&b",
        "a\\b",
        "a\\",
        "a%b",
        "a|b",
        "a\nb",
        "a\rb",
        "a\vb",
        "\ta",
        "12",
        "+",
        "#",
    ]
    foreign = ["ü", "Üb", "٣", "²", "a\u00a0b", "a\u2028b", "温", "🤖", "ß", "«", "ǅ", "a‿b"]
    rare = ["a\n", "a\r\n", "e\u0301", "Ⅳ", "Ⓐ", "ª", "\u093e", "ʰ"]
    groups = enumerate([plain, foreign, rare])
    return pa.Table.from_pylist([{"t": each, "rarity": at} for at, some in groups for each in some])


def tables():
    """Return each type of column, a tag table, a table to join, and texts for patterns."""
    return {"typed": _typed(), "plant": _plant(), "devices": _devices(), "texts": _texts()}


def load_tables(root, connection):
    """Write the tables into a lake's folder, and into MySQL."""
    for name, table in tables().items():
        write_deltalake(root / name, table)
        copy_table(connection, name, table)
