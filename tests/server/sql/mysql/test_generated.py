"""Random expressions get the answers of a real MySQL server, or errors."""

from collections import Counter
from random import Random

import pytest
from mysql_harness import patterns
from mysql_harness.comparison import written
from mysql_harness.expressions import (
    ALL_FORMS,
    OUTERMOST,
    WITHOUT_VALUES,
    compare,
    filled,
    selecting,
    using,
)
from sqlglot import exp
from sweeps import swept

from orderwire.server.sql import dialect
from orderwire.server.sql.mysql.expressions import NODES
from orderwire.server.sql.mysql.functions import NAMES
from orderwire.server.sql.mysql.parsing import parsed

pytestmark = pytest.mark.needs("mysqld")
seeds = pytest.mark.parametrize("seed", [0, *swept(range(1, 200))])
STATEMENTS = 200
TRIES = 20
WITH_HIDDEN_DIGITS = [
    form.format(value)
    for value in ("AVG(tiny)", "UNIX_TIMESTAMP(MAX(at) + INTERVAL 0.6 SECOND)")
    for form in (
        *("{}", "-{}", "ABS({})", "10 - {}", "7 * {}", "{} / 7", "{} % 3", "GREATEST({}, 0)"),
        *("COALESCE({}, 0)", "NULLIF({}, 0)", "IF(count(*), {}, 1.5)", "CASE WHEN 1 THEN {} END"),
    )
]
CONVERSIONS = [
    *("({}) * 1000000", "({}) / 3", "ROUND(({}) * 1e0, 5)", "ROUND({}, 8)", "TRUNCATE({}, 4)"),
    *(f"CAST({{}} AS {each})" for each in ("SIGNED", "UNSIGNED", "DECIMAL(30, 12)", "CHAR")),
]


def check(outcomes, *, refused_share_max):
    assert {text: each.detail for text, each in outcomes if each.kind == "wrong"} == {}
    kinds = Counter(each.kind for _, each in outcomes)
    assert kinds["refused"] <= refused_share_max * (kinds["refused"] + kinds["same"]), kinds
    assert kinds["same"] > len(outcomes) / 4, kinds


@seeds
@pytest.mark.parametrize(("depth", "refused_share_max"), [(0, 0.25), (2, 0.5)])
def test_expressions(both, seed, depth, refused_share_max):
    rng = Random(f"{seed}/{depth}")
    chosen = [filled(rng, form, depth) for form in rng.sample(ALL_FORMS + OUTERMOST, STATEMENTS)]
    outcomes = [compare(both, rng, each, selecting(each)) for each in chosen]
    check(outcomes, refused_share_max=refused_share_max)


@seeds
def test_expressions_in_other_clauses(both, seed):
    rng = Random(seed)
    chosen = [filled(rng, form, rng.randrange(2)) for form in rng.sample(ALL_FORMS, STATEMENTS)]
    check([compare(both, rng, each, using(rng, each)) for each in chosen], refused_share_max=0.5)


@pytest.mark.parametrize("grouping", ["", "GROUP BY flag"])
@pytest.mark.parametrize("value", WITH_HIDDEN_DIGITS)
def test_conversions_of_values_with_hidden_digits(both, value, grouping):
    rest = f"FROM typed WHERE id < 100 {grouping}"
    statements = [f"SELECT {each.format(value)} AS v {rest}" for each in CONVERSIONS]
    check([(each, both.compare(each)) for each in statements], refused_share_max=0.5)


@seeds
def test_patterns(both, seed):
    rng = Random(seed)
    statements = [patterns.statement(rng) for _ in range(STATEMENTS)]
    check([(each, both.compare(each)) for each in statements], refused_share_max=0.4)


def used_in(statement):
    nodes = list(parsed(dialect.tokens(statement)).walk())
    return {*map(type, nodes), *(it.name.lower() for it in nodes if isinstance(it, exp.Anonymous))}


def test_nothing_is_admitted_without_evidence(both):
    """Each form gets values. Each function and node is in a form, or in `answered.sql`."""
    rng = Random(0)
    missing = {*NAMES, *NODES}
    for form in ALL_FORMS + OUTERMOST:
        for _ in range(TRIES):
            chosen = filled(rng, form, 0)
            text, found = compare(both, rng, chosen, selecting(chosen))
            assert found.kind != "wrong", (text, found)
            if found.has_values:
                missing -= used_in(f"SELECT {chosen.text}")
                break
        else:
            missing.add(form)
    for statement in written("answered"):
        if (used := used_in(statement)) & missing and both.compare(statement).has_values:
            missing -= used
    assert missing - WITHOUT_VALUES == set()
