from collections import OrderedDict

import pytest

from orderwire.base.caches import remember, trim


@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_the_oldest_entries_leave_first(kind):
    cache = kind(a=1, b=2, c=3)
    assert trim(cache, 3) == []
    assert trim(cache, 1) == [("a", 1), ("b", 2)]
    assert cache == {"c": 3}


@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_a_known_key_becomes_the_newest(kind):
    cache = kind(a=1, b=2)
    assert remember(cache, "a", 3, 2) == []
    assert remember(cache, "c", 4, 2) == [("b", 2)]
    assert list(cache.items()) == [("a", 3), ("c", 4)]
