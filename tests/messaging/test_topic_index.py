"""The indexes find exactly what a scan with `Pattern.matches` finds."""

from hypothesis import given
from hypothesis import strategies as st

from orderwire.base.patterns import Pattern
from orderwire.messaging.routing.topic_index import NameIndex, PatternIndex


def texts(*levels):
    paths = st.lists(st.sampled_from(levels), min_size=1, max_size=4).map("/".join)
    return st.lists(paths.filter(lambda text: "**/**" not in text), max_size=12)


@given(texts("a", "b", "c"), texts("a", "b", "c", "*", "**"))
def test_lookups_equal_a_scan_while_items_are_removed(names, patterns):
    by_name, by_pattern = NameIndex(), PatternIndex()
    names, patterns = dict(enumerate(names)), dict(enumerate(patterns))
    for index, items in ((by_name, names), (by_pattern, patterns)):
        for key, text in items.items():
            index.add(text, key)
    while names and patterns:
        pairs = [(n, p) for n in names for p in patterns if Pattern(patterns[p]).matches(names[n])]
        assert sorted((n, p) for n in names for p in by_pattern.matching(names[n])) == pairs
        assert sorted((n, p) for p in patterns for n in by_name.matching(patterns[p])) == pairs
        for index, items in ((by_name, names), (by_pattern, patterns)):
            index.remove(items.pop(key := min(items)), key)
