"""Which messages contain a text."""

import pytest

from orderwire.server.console.rows import Content, SearchText


@pytest.mark.parametrize(
    ("value", "text", "is_found"),
    [
        (b'{"bar":7.5}', '"bar": 7.5', True),
        (b'{"bar":7.5,"on":[1,2]}', '{ "BAR": 7.5,\n  "on": [ 1, 2 ] }', True),
        (b'{"bar" : 7.5}', '"bar":7.5', True),
        (b'{"note":"a, b"}', '"note": "a, b"', True),
        (b'{"bar":17.5}', '"bar": 7.5', False),
        (b"12", "1 2", False),
        (b"a+b (c)", "a+b (", True),
        (b"\x00\xffA", "ff 41", True),
        (b"A", "41", False),
    ],
)
def test_a_text_is_found_as_the_page_shows_it(value, text, is_found):
    assert Content(None, value, ()).has_text(SearchText(text)) == is_found
