"""The file of costs: its format, and what a refresh changes."""

import pytest
from selection.costs import Costs, core_seconds
from selection.rules import SelectionError

FUNCTION = "tests/test_a.py::test_it"


def test_any_case_id_survives_the_file(tmp_path):
    costs = Costs({FUNCTION: 0.001, f'{FUNCTION}[a::b "c" \\ é = #]': 120.0}, passed="abc")
    costs.write(tmp_path / "costs.toml")
    assert Costs.read(tmp_path / "costs.toml") == costs


@pytest.mark.parametrize("line", ["<<<<<<< HEAD", 'test_it = "x"', "test_it = -1", "test_it = nan"])
def test_a_damaged_file_is_refused_with_its_remedy(tmp_path, line):
    (tmp_path / "costs.toml").write_text(f'["tests/test_a.py"]\n{line}\n')
    with pytest.raises(SelectionError, match=r"costs\.toml is damaged.*Restore it with git"):
        Costs.read(tmp_path / "costs.toml")


def test_waiting_costs_a_worker_and_a_serial_test_costs_the_machine():
    assert core_seconds(3, 4, is_serial=False) == 3
    assert core_seconds(1, 10, is_serial=False) == 4
    assert core_seconds(1, 10, is_serial=True) == 20


def test_only_unusual_cases_have_their_own_entry():
    measured = {f"{FUNCTION}[{n}]": cost for n, cost in enumerate([1.0, 1.2, 1.4, 30.0])}
    costs = Costs()
    costs.refresh(measured, [*measured, f"{FUNCTION}[unmeasured]"])
    assert costs.seconds == {FUNCTION: 1.2, f"{FUNCTION}[3]": 30}
    assert costs.of(f"{FUNCTION}[unmeasured]") == 1.2


def test_an_unusual_case_alone_does_not_change_the_others():
    costs = Costs({FUNCTION: 1.0, f"{FUNCTION}[large]": 30.0})
    costs.refresh({f"{FUNCTION}[large]": 60.0}, [f"{FUNCTION}[small]", f"{FUNCTION}[large]"])
    assert costs.seconds == {FUNCTION: 1, f"{FUNCTION}[large]": 60}


def test_a_refresh_ignores_noise_keeps_what_did_not_run_and_forgets_deleted_tests():
    noisy, faster, idle, deleted = (f"{FUNCTION}_{n}" for n in range(4))
    costs = Costs(dict.fromkeys([noisy, faster, idle, deleted], 10.0))
    costs.refresh({noisy: 12.0, faster: 4.0}, [noisy, faster, idle])
    assert costs.seconds == {noisy: 10, faster: 4, idle: 10}


def test_a_slower_machine_gives_the_same_costs():
    stored = {f"tests/test_{n}.py::test_it": 2.0 + n for n in range(30)}
    measured = {name: 3 * cost for name, cost in stored.items()} | {FUNCTION: 6.0}
    costs = Costs(dict(stored))
    costs.refresh(measured, measured)
    assert costs.seconds == stored | {FUNCTION: 2}
