"""A message's rows depend on nothing but that message, the settings and its birth."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random

import pytest
from lake_harness import reference_plant
from lake_harness.tag_rows import records_of, row_maker, rows_by_offset

from orderwire.pipeline.decoding.formats.tags.bulk import TagBulkReader

START = datetime(2026, 3, 2, 8, tzinfo=UTC)
KEYS = (
    ("a", "b", "Time", "received_at", "a.b", "a#2", "", "é:[]", r"\u0061", r"\ud800", "value"),
    ("values", "id", "v", "q", "t", "timestamp", "ts"),
    ("n", "bn", "v", "bv", "t", "bt", "s", "vs", "bu", "u", "bver"),
    ("Messages", "Payload", "DataSetWriterId", "Value", "Status", "SourceTimestamp", "Timestamp"),
    ("NodeId", "EndpointUrl", "Value", "UaType", "StatusCode", "Status", "Timestamp"),
    ("a", "time", "Time", "ts", "date", "params", "last_seen", "created_at"),
    ("name", "tags", "fields", "timestamp", "metrics"),
    ("a", "model", "id", "channel", "device_id", "time"),
)
LEAVES = (
    *("0", "-0", "1.50", "1e3", "1e400", "1e-320", "9007199254740993", "NaN", "true", "null"),
    *("[]", "{}", "[ ]", '""', '"a"', '" 1.5"', '"1,5"', '"TRUE "', '"{1:[]},"', '"1 234,5"'),
    *(
        r'"\""',
        r'"\\"',
        r'"\ud800"',
        r'"\t7"',
        '"°😀"',
        "1772438400",
        "1.7724384005e12",
        "20260301",
    ),
    *('"2026-03-02T08:00:00.1234567Z"', r'"2026\/03\/02 08:00"', '"2025-10-26 02:30:00"', "20000"),
    *('"2026-02-30T08:00:00"', '" 1772438400 "', '"1970-01-01T00:00:09"', "1772438400123456789"),
    *('"2026-03-02 09:59:00"', '"2026-03-02T09:00:00"', '"2026-03-02T08:20:00"', '"2026-03-02"'),
)
OPTIONS = (
    {},
    {"time_field": ("Time", "received_at")},
    {"decimal_comma": True, "charset": "cp1252", "tag_list": ("name=a,value=b.a,time=Time",)},
    {
        "time_field": ("Time",),
        "epoch_unit": {"Time": "d"},
        "tag_list": ("path=a,name=a,value=b,quality=b",),
    },
)
HEADERS = ({}, {"mqtt-queued": b"1200"}, {"mqtt-replayed": b"1"})


def document(random, keys, depth):
    if depth == 0 or random.random() < 0.25:
        if random.random() < 0.8:
            return random.choice(LEAVES)
        number = random.uniform(-1, 1) * 10 ** random.randint(-20, 20)
        return f"{number:.{random.randint(0, 18)}{random.choice('efg')}}"
    parts = [document(random, keys, depth - 1) for _ in range(random.randint(1, 4))]
    space = random.choice(["", " ", "\r\n\t"])
    if random.random() < 0.3:
        return f"[{space}{','.join(parts)}]"
    return "{" + ",".join(f'{space}"{random.choice(keys)}":{space}{p}' for p in parts) + space + "}"


def damaged(random, payload):
    at = random.randrange(len(payload) + 1)
    inserted = random.choice([*LEAVES, *'"[]{}:,\\ \0', ""]).encode() or random.randbytes(1)
    return payload[:at] + inserted + payload[at + random.randrange(3) :]


def traffic(random):
    """Return a plant's messages, random documents, and damaged copies of both."""
    start = START + timedelta(seconds=random.randrange(60))
    messages = [each[:2] for each in reference_plant.messages(50, 2, random.random(), start)]
    for _ in range(400):
        payload = document(random, random.choice([KEYS[0], *KEYS]), random.randint(1, 3))
        messages.append((f"odd/{random.choice(['a', '0', 'events'])}", payload.encode()))
    return messages + [("damaged", damaged(random, payload)) for _, payload in messages[:250]]


@pytest.mark.parametrize("seed", range(12))
def test_other_messages_their_order_and_the_batching_change_no_rows(seed, monkeypatch):
    random, options = Random(seed), reference_plant.SETTINGS | OPTIONS[seed % len(OPTIONS)]
    messages = traffic(random)
    records = records_of(messages, HEADERS[seed // len(OPTIONS)] or None)
    with monkeypatch.context() as patch:
        patch.setattr(TagBulkReader, "read", lambda *_: None)
        expected = rows_by_offset(row_maker(records, **options), [records])
    assert list(expected) == list(range(len(messages)))
    for rows in expected.values():
        assert len({(row.tag, row.time) for row in rows}) == len(rows)

    for count, cuts in ((len(messages), 0), (len(messages) // 2, 6), (10, 9)):
        chosen = random.sample(range(len(messages)), count)
        ends = [0, *sorted(random.sample(range(1, count), cuts)), count]
        batches = [records.take(chosen)[start:end] for start, end in pairwise(ends)]
        found = rows_by_offset(row_maker(records, **options), batches)
        for offset in chosen:
            assert found[offset] == expected[offset], messages[offset]
