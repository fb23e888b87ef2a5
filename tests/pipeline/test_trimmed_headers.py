"""Trimming leaves out only what a row's columns hold, so the headers can be restored."""

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.log.order_columns import order_columns
from orderwire.pipeline.log.trimmed_headers import restored, trimmed

ID = "0123456789abcdef" * 2
OWN = '[1,7,41,"r1/** in é","fleet","bridge",-5,[[8,3,"a",4],[7,1,"b",2]],"",0,-1,0]'
SCHEMA = "orderwire.schema", f'{{"$id":"urn:orderwire:1:{ID}"}}'
SAMPLE = "dds-sample", f"{ID}:9"
PREFIX = "orderwire-prefix", "r1"
OTHERS = [SCHEMA, SAMPLE, PREFIX]


def own(old="", new=""):
    return "orderwire", OWN.replace(old, new)


def unchanged(*headers):
    return [*headers, *OTHERS], [*headers, *OTHERS]


def staying(*headers):
    names = {name for name, _ in headers}
    return [own(), *headers, *(it for it in OTHERS if it[0] not in names)], list(headers)


def with_rest(header, rest):
    return [header, *OTHERS], [("orderwire.rest", rest)]


SPREAD = "orderwire", f"[2{OWN[2:-1]},[1,0,3,5]]"
STORED = {
    "usual": staying(),
    "users": staying(("a", "1"), ("b", None), ("a", "1"), ("dds-timestamp", "17")),
    "other values": staying(("dds-sample", f"{ID}:09"), ("orderwire-prefix", "r2")),
    "null": staying(("dds-sample", None)),
    "repeated": staying(SAMPLE, SAMPLE),
    "inline schema": staying((SCHEMA[0], SCHEMA[1][:-1] + ',"type":"object"}')),
    "absent": ([own(), SCHEMA, SAMPLE], [("orderwire.absent", "orderwire-prefix")]),
    "traced": with_rest(own('"",0,-1', '"run",2,6'), '[1,"bridge","run",2,6,0]'),
    "spread": with_rest(SPREAD, '[2,"bridge","",0,-1,0,[1,0,3,5]]'),
    "corrected": with_rest(
        own("0]", '0,{"correction_ns":3}]'), '[1,"bridge","",0,-1,0,{"correction_ns":3}]'
    ),
    "plain": unchanged(),
    "malformed": unchanged(("orderwire", b"[1,\xff")),
    "empty": unchanged(("orderwire", "")),
    "other spelling": unchanged(own(",41", ", 41")),
    "escaped": unchanged(own("bridge", 'a\\"b')),
    "short": unchanged(own(',"",0,-1,0', "")),
    "copied": unchanged(own("fleet", "other")),
    "twice": unchanged(own(), own()),
    "reserved name": unchanged(own(), ("orderwire.rest", "mine")),
    "none": (None, None),
}
"""A record's headers, and those in its row. Tables hold these, so they must stay readable."""


def rows_with(records, **changes):
    headers = pa.array(records, HEADERS_TYPE)
    topics, partitions = pa.repeat("fleet", len(headers)), pa.array([0] * len(headers), pa.int32())
    constants = {"_schema_id": ID, "_robot": "r1", "_publisher": ID, "_publisher_sequence": 9}
    columns = {"_topic": topics, "_headers": headers} | order_columns(topics, partitions, headers)
    columns |= {name: [value] * len(headers) for name, value in (constants | changes).items()}
    return pa.table(columns)


def by_name(headers):
    return [each and sorted(each, key=lambda it: it["key"]) for each in headers.to_pylist()]


def check_round_trip(rows):
    (mixed,) = pa.concat_tables([trimmed(rows), rows]).combine_chunks().to_batches()
    assert by_name(restored(mixed)) == by_name(rows["_headers"]) * 2
    assert by_name(restored(mixed.slice(1))) == by_name(restored(mixed))[1:]


@pytest.mark.parametrize("case", STORED)
def test_what_a_row_keeps(case):
    before, after = STORED[case]
    rows = rows_with([None, before, [own(), *OTHERS]]).slice(1)
    assert trimmed(rows)["_headers"].to_pylist() == pa.array([after, []], HEADERS_TYPE).to_pylist()
    check_round_trip(rows)


def test_an_enrolled_source_keeps_only_the_name_that_its_owner_replaces():
    rows = rows_with([[own(), *OTHERS]], _source="r1")
    rest = {"key": "orderwire.rest", "value": b'[1,"bridge","",0,-1,0]'}
    assert trimmed(rows)["_headers"].to_pylist() == [[rest]]


@pytest.mark.parametrize(
    "changes",
    [
        {"_source": "r1"},
        {"_sequence": 1},
        {"_stream": "7"},
        {"_publisher": {"a": 1}},
        {"_publisher": "group/node"},
        {"_schema_id": "12"},
    ],
    ids=str,
)
def test_columns_with_other_values_or_types_lose_no_header(changes):
    check_round_trip(rows_with([before for before, _ in STORED.values()], **changes))


@settings(max_examples=15)
@given(st.text('"],[\\01 %', max_size=3), st.integers(0, 2))
def test_a_header_that_is_changed_anywhere_is_restored(text, length):
    values = [OWN[:at] + text + OWN[at + length :] for at in range(len(OWN))]
    check_round_trip(rows_with([[("orderwire", value), SAMPLE] for value in values]))
