"""A plan has everything that is required, keeps its budget, and gives every case its turn."""

import pytest
import released
from selection import planning
from selection.cases import Case, Fixture, function_of
from selection.changes import SAME_FOLDER, SAME_PACKAGE, UNRELATED, Changes
from selection.costs import Costs
from selection.planning import BUDGET_S, README_S, SHARE_S, Plan
from selection.rules import Repeat, Rules, SelectionError

COSTLY = {f"tests/test_{n}.py::test_costly": 20.0 for n in range(int(3 * BUDGET_S / 20))}
"""Three times the budget."""


def budgeted(costs, cases=(), rules=None, seed="a", changed=(), distances=None):
    """Plan a run of these cases, and of one case for each other function that has a cost."""
    functions = {case.function for case in cases}
    plain = [name for name in costs if function_of(name) not in functions and "fixture" not in name]
    cases = [*cases, *map(Case, plain)]
    changes = Changes(seed, "base", frozenset(changed))
    plan = Plan(cases, Costs(costs), rules or Rules(), seed)
    plan.add_readme()
    plan.add_required(changes)
    plan.fill(changes, {case.file: UNRELATED for case in cases} | (distances or {}))
    return plan


def reasons(plan, prefix="tests/"):
    return {each.id: each.reason for each in plan.chosen.values() if each.id.startswith(prefix)}


def seeds(function, count):
    return [Case(f"{function}[{seed}]") for seed in range(count)]


def test_the_commit_determines_a_rotation_that_fills_the_budget_and_reaches_every_function():
    plans = [budgeted(COSTLY, seed=str(commit)) for commit in range(25)]
    assert all(BUDGET_S - 20 < plan.spent_s <= BUDGET_S for plan in plans)
    assert reasons(plans[0]).keys() != reasons(plans[1]).keys()
    assert set().union(*map(reasons, plans)) == COSTLY.keys()
    assert budgeted(dict(reversed(COSTLY.items())), seed="0").chosen == plans[0].chosen


def test_the_readme_keeps_its_budget_and_ci_runs_the_other_cheap_functions():
    costs = {f"tests/test_a.py::test_{n}": 0.2 + n / 4_000 for n in range(1_000)}
    special = [Case("tests/test_b.py::test_go", needs=("go",))]
    special += [Case("tests/test_b.py::test_alone", is_serial=True)]
    plan = budgeted(COSTLY | costs | {case.id: 0.01 for case in special}, special)
    parts = {each.id: each.part for each in plan.chosen.values()}
    readme = [costs[each] for each, part in parts.items() if part == planning.README]
    assert README_S - 1 < sum(readme) <= README_S
    assert sorted(readme) == sorted(costs.values())[: len(readme)]
    assert parts.keys() >= costs.keys()
    assert [parts[case.id] for case in special] == [planning.PARALLEL, planning.SERIAL]


def test_listed_new_and_changed_tests_run_even_beyond_the_budget():
    costs = COSTLY | {"tests/x/test_demo.py::test_it": BUDGET_S, "tests/x/test_b.py::test_it": 90}
    costs |= {"tests/x/test_plant.py::test_it": 80, "tests/x/test_plant.py::test_it[1]": 30}
    cases = [
        *seeds("tests/x/test_plant.py::test_it", 3),
        Case("tests/x/test_c.py::test_new", ("go",)),
    ]
    rules = Rules(required={"demo": ["x/test_demo"]}, workloads={"plant": ["*plant"]})
    plan = budgeted(costs, cases, rules, changed=["tests/x/test_b.py"])
    assert reasons(plan) == {
        "tests/x/test_demo.py::test_it": "demo",
        "tests/x/test_plant.py::test_it[1]": "workload: plant",
        "tests/x/test_b.py::test_it": planning.CHANGED,
        "tests/x/test_c.py::test_new": planning.CHEAP,
    }


def test_a_changed_file_gets_all_its_cases_before_any_other_costly_function():
    function = "tests/x/test_a.py::test_it"
    plan = budgeted(COSTLY | {function: 8}, seeds(function, 20), changed=["tests/x/test_a.py"])
    assert len(reasons(plan, function)) == 20
    assert plan.spent_s <= BUDGET_S


def test_the_tests_of_changed_packages_come_before_the_rotation():
    files = [name.partition("::")[0] for name in COSTLY]
    distances = dict.fromkeys(files[:30], SAME_FOLDER) | dict.fromkeys(files[30:], SAME_PACKAGE)
    distances |= dict.fromkeys(files[-50:], UNRELATED)
    chosen = reasons(budgeted(COSTLY, distances=distances))
    assert chosen.keys() > set(list(COSTLY)[:30])
    assert set(chosen.values()) == {planning.RELATED}


def test_a_costly_function_runs_a_share_of_its_cases_and_each_has_its_turn():
    function = "tests/test_a.py::test_it"
    cases = seeds(function, 12)
    costs = {function: SHARE_S / 4, f"{function}[0]": 10 * SHARE_S}
    shares = [set(reasons(budgeted(costs, cases, seed=str(commit)))) for commit in range(60)]
    assert all(len(share) == 4 or share == {f"{function}[0]"} for share in shares)
    assert set().union(*shares) == {case.id for case in cases}


def test_a_shared_fixture_is_paid_once_and_makes_its_few_users_costly():
    robot = Fixture("tests/test_a.py::fixture robot")
    cases = [Case(f"tests/test_a.py::test_{n}", fixtures=(robot,)) for n in range(3)]
    plan = budgeted({robot.id: 100} | {case.id: 0.5 for case in cases}, cases)
    assert plan.spent_s == 101.5
    assert set(reasons(plan).values()) == {planning.ROTATION}


def test_a_complete_run_has_every_function_and_a_release_every_case():
    function = "tests/test_a.py::test_it"
    spark = Case(f"{function}[spark]", needs=("other-sparks",))
    cases = [*map(Case, COSTLY), *seeds(function, 5), spark]
    rules = Rules(release_needs=["other-sparks"])
    plan = Plan(cases, Costs(COSTLY | {function: SHARE_S, spark.id: 0.1}), rules)
    plan.add_every_function()
    assert set(map(function_of, reasons(plan))) == {*COSTLY, function}
    assert spark.id not in reasons(plan)
    plan.add_every_case()
    assert reasons(plan).keys() == {case.id for case in cases}


def test_a_repeat_is_a_part_of_its_own():
    costs = {f"tests/{name}.py::test_it": 0.1 for name in ("a/test_cheap", "a/test_excluded")}
    costs |= {f"tests/{name}.py::test_it": 5 for name in ("a/test_costly", "b/test_costly")}
    serial = Case("tests/b/test_alone.py::test_it", is_serial=True)
    repeat = Repeat(functions=["b/"], cheap_functions=["a/"], excluded=["a/test_ex"])
    plan = budgeted(costs, [serial], Rules(repeats={"uvloop": repeat}))
    repeated = {each.id for each in plan.chosen.values() if each.part == "uvloop"}
    assert repeated == {"tests/a/test_cheap.py::test_it", "tests/b/test_costly.py::test_it"}
    assert len(plan.chosen) == 7


def test_many_unmeasured_functions_are_refused():
    cases = [Case(f"tests/test_a.py::test_{n}") for n in range(planning.UNMEASURED_MAX + 1)]
    with pytest.raises(SelectionError, match=r"201 test functions .* Run `.ci/run costs`"):
        budgeted({}, cases)


def test_a_rule_without_a_test_is_refused():
    rules = Rules(required={"logins": ["test_a.py::test_login[tls]", "test_a.py::test_renamed"]})
    with pytest.raises(SelectionError, match=r"no test matches 'test_a\.py::test_renamed'"):
        rules.check([Case("tests/test_a.py::test_login[tls]")])


def test_the_rules_name_the_last_release():
    (pattern,) = Rules.read().required["the last release's data"]
    assert pattern.endswith(released.RELEASES[-1])
