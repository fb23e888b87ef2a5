"""Which fields of a payload can be charted."""

import pytest

from orderwire.base import LocalProtocolError
from orderwire.server.console.numbers import ITEMS_MAX, number_at, numeric_fields, parse_path
from orderwire.server.console.rows import Content


@pytest.mark.parametrize(
    ("payload", "numbers"),
    [
        (b"21.5\n", {"(value)": 21.5}),
        (b"\xef\xbb\xbf+021.", {"(value)": 21}),
        (b'{"a":{"b":[1,{"c":-2e3}]},"on":true}', {"on": 1, "a.b[0]": 1, "a.b[1].c": -2_000}),
        (b'{"a.b":1,"":2,"\\"]":3,"7":4}', {'["a.b"]': 1, '[""]': 2, '["\\"]"]': 3, "7": 4}),
        (b'{"(value)":1,"\\ud800":2}', {'["(value)"]': 1, '["\\ud800"]': 2}),
        (b'{"t":"9.5","u":"\xb0C","v":NaN,"w":null,"x":1e999,"y":"1_0"}', {"t": 9.5}),
        pytest.param(b"9" * 400, {}, id="huge"),
        pytest.param(b"[" * 100_000, {}, id="deep"),
        (b"\x00\xff", {}),
        (None, {}),
    ],
)
def test_each_offered_field_leads_to_its_number(payload, numbers):
    value = Content(None, payload, []).parsed()
    assert {path: number_at(value, parse_path(path)) for path in numeric_fields([value])} == numbers


def test_a_long_array_hides_no_other_field_and_any_item_can_be_named():
    value = {"ranges": list(range(100_000)), "pose": {"x": 1}}
    assert numeric_fields([value])[ITEMS_MAX:] == ["pose.x"]
    assert number_at(value, parse_path("ranges[99999]")) == 99_999
    assert number_at(value, parse_path("ranges[100000]")) is None


@pytest.mark.parametrize("path", ["a..b", "a[", "a[-1]", "a[01]", '["\\x"]', "a b"])
def test_an_invalid_path_is_explained(path):
    with pytest.raises(LocalProtocolError, match=r"write it like pose\.x"):
        parse_path(path)
