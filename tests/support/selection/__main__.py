"""The steps of `.ci/run` before and after pytest. They share a run's folder, which holds:

- `cases.json`: every case, from `pytest --write-cases`
- `PART.json`: the planned cases of each part that has any
- `PART.journal`: the results so far
"""

import os
import shlex
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median

import click
import msgspec

from selection import journal, planning
from selection.cases import ROOT, Case, by_function, function_of
from selection.changes import Changes, product_digest
from selection.costs import CORES, WORKERS, Costs
from selection.planning import Plan, Planned
from selection.plugin import TIME_IS_UP
from selection.rules import Rules, SelectionError

FOLDER = click.argument("folder", type=click.Path(exists=True, path_type=Path))
LISTED_MAX = 20
"""How many cases without a result the report names for each part."""
ARGUMENTS = {
    planning.PARALLEL: ["-n", str(WORKERS), "--durations", "20"],
    planning.SERIAL: ["-n", "0", "--durations", "10"],
    planning.COMPUTATIONS: ["-n", str(CORES), "--timeout", "0"],  # they wait for an idle core
}


@click.group()
def main() -> None:
    pass


@main.command()
def digest() -> None:
    """Print the name under which a complete run keeps its results."""
    print(product_digest())


@main.command()
@click.argument("scope", type=click.Choice(["budget", "all", "release", "costs"]))
@FOLDER
def plan(scope: str, folder: Path) -> None:
    """Divide the cases among the parts."""
    cases, costs, rules = _cases(folder), Costs.read(), Rules.read()
    rules.check(cases)
    changes = Changes.find(costs.passed)
    # A complete run must choose the same cases when it resumes after the repair of a test.
    chosen = Plan(cases, costs, rules, changes.commit if scope == "budget" else product_digest())
    if scope == "costs":
        chosen.add_unmeasured(changes)
    else:
        chosen.add_readme()
    if scope == "budget":
        chosen.add_required(changes)
        chosen.fill(changes, changes.distances({case.file for case in cases}))
        print(f"{len(changes.paths)} files have changed since {changes.base[:8]}.")
        print(f"To repeat this selection: CI_BASE={changes.base[:8]} .ci/run")
    elif scope == "all":
        chosen.add_every_function()
    elif scope == "release":
        chosen.add_every_case()
    for part in _parts(rules):
        planned = [each for each in chosen.chosen.values() if each.part == part]
        (folder / f"{part}.json").write_bytes(msgspec.json.encode(planned))
    _print_reasons(chosen)
    if scope == "budget" and chosen.spent_s > planning.BUDGET_S:
        print("The required tests alone exceed the budget, so this run may take longer.")


@main.command()
@click.argument("part")
@FOLDER
@click.argument("arguments", nargs=-1)
def run(part: str, folder: Path, arguments: tuple[str, ...]) -> None:
    """Run the cases of a part that have no result yet. An earlier failure still counts."""
    rules = Rules.read()
    if part not in _parts(rules):
        raise SelectionError(f"There is no part {part!r}. Use one of {', '.join(_parts(rules))}.")
    path = folder / f"{part}.journal"
    command = [*_command(part, rules), f"--journal={path}"]
    if part != planning.README:  # which must choose its cases as it does for a user
        command += [f"--part={folder / part}.json", *ARGUMENTS.get(part, ["-n", str(WORKERS)])]
    status = 0
    if {planned.id for planned in _planned(folder, part)} - journal.read(path).keys():
        os.environ.pop("PYTHONPATH", None)  # it serves only to find this package
        signal.signal(signal.SIGINT, lambda *_: None)  # pytest gets it too, and stops its servers
        status = subprocess.call(["env", *command, *arguments])
    else:
        print("This part has nothing left to run.")
    has_failed = any(result.outcome == journal.FAILED for result in journal.read(path).values())
    sys.exit(1 if status or has_failed else 0)


@main.command()
@FOLDER
@click.argument("parts", nargs=-1)
def report(folder: Path, parts: tuple[str, ...]) -> None:
    """Account for every function. Fail if a planned case failed or has no result."""
    rules = Rules.read()
    ran, problems, outcomes = set(), [], Counter()
    for part in parts or _parts(rules):
        results = journal.read(folder / f"{part}.journal")
        missing = [each.id for each in _planned(folder, part) if each.id not in results]
        if missing:
            command = shlex.join([*_command(part, rules), *missing[:LISTED_MAX]])
            problems.append(f"{command}\n  `{part}` ended with {len(missing)} cases not run")
        for result in results.values():
            if result.message.endswith(TIME_IS_UP):
                outcomes[TIME_IS_UP] += 1
                continue
            outcomes[result.outcome] += 1
            ran.add(result.id)
            if result.outcome == journal.FAILED:
                command = shlex.join([*_command(part, rules), result.id])
                problems.append(f"{command}\n  {result.message}")
    _print_left_out(_cases(folder), ran)
    if outcomes[TIME_IS_UP]:
        print(f"{outcomes[TIME_IS_UP]} planned cases were left out because the time was up.")
    if problems:
        print("\n=== failures, each with the command that repeats it", *problems, sep="\n")
    print("{passed} passed, {failed} failed, {skipped} skipped".format_map(outcomes))
    sys.exit(1 if problems else 0)


@main.command()
@FOLDER
def refresh(folder: Path) -> None:
    """Write the costs of the cases that passed."""
    cases, costs = _cases(folder), Costs.read()
    repeats = Rules.read().repeats
    samples, passed, has_failures = defaultdict(list), set(), False
    for path in folder.glob("*.journal"):
        for result in journal.read(path).values():
            has_failures |= result.outcome == journal.FAILED
            if result.outcome == journal.FAILED or path.stem in repeats:
                continue
            passed.add(function_of(result.id))
            if result.outcome == journal.PASSED or not costs.is_measured(function_of(result.id)):
                for each, cost in [(result.id, result.cost_s), *result.fixtures.items()]:
                    samples[each].append(cost)
    measured = {each: median(found) for each, found in samples.items()}
    print(f"This machine took {costs.slowdown(measured):.2f} times the stored costs.")
    fixtures = {fixture.id for case in cases for fixture in case.fixtures}
    costs.refresh(measured, {case.id for case in cases} | fixtures)
    if passed >= by_function(cases).keys() and not has_failures:
        costs.passed = Changes.find(costs.passed).commit
    costs.write()
    print(f"Refreshed the costs of {len(passed)} functions. Commit tests/costs.toml.")


def _parts(rules: Rules) -> list[str]:
    return [planning.README, *ARGUMENTS, *rules.repeats]


def _command(part: str, rules: Rules) -> list[str]:
    repeat = rules.repeats.get(part)
    if repeat is None:
        return ["uv", "run", "pytest"]
    variables = [f"{name}={value}" for name, value in repeat.environment.items()]
    return [*variables, "uv", "run", "pytest", *repeat.arguments]


def _cases(folder: Path) -> list[Case]:
    return msgspec.json.decode((folder / "cases.json").read_bytes(), type=list[Case])


def _planned(folder: Path, part: str) -> list[Planned]:
    return msgspec.json.decode((folder / f"{part}.json").read_bytes(), type=list[Planned])


def _print_reasons(chosen: Plan) -> None:
    reasons = defaultdict(list)
    for planned in chosen.chosen.values():
        reasons[planned.reason].append(planned.cost_s)
    print(" cases  minutes  reason")
    reasons["in all"] = [planned.cost_s for planned in chosen.chosen.values()]
    for reason, costs in reasons.items():
        print(f"{len(costs):6}  {sum(costs) / CORES / 60:7.1f}  {reason}")


def _print_left_out(cases: list[Case], ran: set[str]) -> None:
    functions = by_function(cases)
    files, count = defaultdict(list), 0
    for function, own in sorted(functions.items()):
        file, _, name = function.partition("::")
        absent = sum(case.id not in ran for case in own)
        count += absent < len(own)
        if absent == len(own):
            files[file].append(name)
        elif absent:
            files[file].append(f"{name} ({absent} of {len(own)} cases)")
    for file, names in files.items():
        print(f"left out: {file}: {', '.join(names)}")
    print(
        f"{count} of {len(functions)} functions ran ({count / len(functions):.1%}), "
        f"with {len(ran)} of {len(cases)} cases."
    )


if __name__ == "__main__":
    os.chdir(ROOT)
    try:
        main()
    except SelectionError as error:
        sys.exit(str(error))
