"""Waits share `polling.DEADLINE_S`, and no assertion limits real time, so load fails no test.

Tests marked `serial` and modules that use virtual time are exempt. So is a wait that is expected to
expire. Where the code does not show that, add the comment `# expires` to the call.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
DOWNLOADS_AND_BUILDS = {"maven.py", "jazzy.py", "spark_versions.py"}
VIRTUAL = re.compile(r"virtual_time|(from|import) (virtual_loop|simulated_net|cluster_simul)")
REAL_TIME = re.compile(
    r"async |\b(asyncio|subprocess|threading|concurrent|socket|polling|time\.|sync\b|timeout(_s)?=)"
    r"|kafka|(process|broker|bridge)_harness"
)
"""A module without any of these drives a model, whose `wait` or `join` takes no real time."""
POSITIONS = {
    **dict.fromkeys(("timeout", "settimeout", "wait", "join", "result", "flush"), 0),
    **dict.fromkeys(("init_transactions", "commit_transaction", "abort_transaction"), 0),
    **dict.fromkeys(("wait_for", "create_connection", "wait_matched", "list_topics"), 1),
    **dict.fromkeys(("until", "blocking"), 2),
}
"""Waiting call → the index of its deadline among the positional arguments."""
POLLERS = {"Poller", "until", "blocking"}
"""Calls whose deadline is named `seconds`."""
POLL_S_MAX = 1
"""A wait in a loop is a poll if it is no longer than this."""
CLOCK = re.compile(r"\b(monotonic|perf_counter|time)(_ns)?\(\)")
ELAPSED = re.compile(CLOCK.pattern + " - [a-z_]")
EXPIRY = re.compile(r"(raises|suppress)\(.*(Timeout|Empty|timed out)")


def _number(node: ast.AST | None, names: dict[str, ast.expr]) -> float | None:
    """Return the value of a literal, or of a name that the module binds to one."""
    match node:
        case ast.Constant(value=int(value) | float(value)):
            return value
        case ast.Name(id=name) if name in names:
            return _number(names[name], {key: names[key] for key in names.keys() - {name}})
        case ast.BinOp(left=left, op=ast.Add() | ast.Mult() as op, right=right):
            a, b = _number(left, names), _number(right, names)
            return a and b and (a + b if isinstance(op, ast.Add) else a * b)
    return None


def _bindings(scope: ast.AST) -> dict[str, ast.expr]:
    """Return the values of a module's constants, or of a function's variables and defaults."""
    names: dict[str, ast.expr] = {}
    if not isinstance(scope, ast.Module):
        args = scope.args
        pairs = [*zip(reversed(args.args), reversed(args.defaults), strict=False)]
        pairs += zip(args.kwonlyargs, args.kw_defaults, strict=True)
        names = {arg.arg: value for arg, value in pairs if value}
    for node in scope.body if isinstance(scope, ast.Module) else ast.walk(scope):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                names[name] = value
    return names


def _deadlines(call: ast.Call) -> list[ast.expr]:
    name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
    if name in POLLERS:
        keywords = {"seconds"}
    elif name[:1].isupper():
        return []  # a setting, not a wait
    else:
        keywords = {"timeout", "timeout_s"}
    found = [each.value for each in call.keywords if each.arg in keywords]
    if name in POSITIONS and len(call.args) == POSITIONS[name] + 1:
        found.append(call.args[-1])
    return found


def _expects_expiry(node: ast.AST) -> bool:
    match node:
        case ast.With(items=items) | ast.AsyncWith(items=items):
            return any(EXPIRY.search(ast.unparse(item)) for item in items)
        case ast.Try(handlers=handlers):  # one attempt of several
            caught = " ".join(ast.unparse(each.type) for each in handlers if each.type)
            return bool(re.search("Timeout|Empty|KafkaException", caught))
        case ast.Assert(test=ast.UnaryOp(op=ast.Not())):
            return True
        case ast.Assert(test=ast.Compare(ops=[ast.Is() | ast.Eq()], comparators=[expected])):
            return ast.unparse(expected) in ("None", "False", "[]")
    return False


def _limits_time(comparison: ast.Compare, names: dict[str, ast.expr]) -> bool:
    """Return whether it is like `now - start < 5`, or like `now < end` with `end = now + 5`."""
    sides = [comparison.left, *comparison.comparators]
    for op, left, right in zip(comparison.ops, sides, sides[1:], strict=False):
        if not isinstance(op, ast.Lt | ast.LtE | ast.Gt | ast.GtE):
            continue
        low, high = (left, right) if isinstance(op, ast.Lt | ast.LtE) else (right, left)
        low, high = (names.get(getattr(side, "id", ""), side) for side in (low, high))
        match low, high:
            case ast.BinOp(op=ast.Sub()), _ if ELAPSED.search(ast.unparse(low)):
                if _number(high, names):
                    return True
            case ast.Call(), ast.BinOp(left=start, op=ast.Add(), right=seconds):
                clocks = all(CLOCK.search(ast.unparse(each)) for each in (low, start))
                if clocks and _number(seconds, names):
                    return True
    return False


def _violations(source: str) -> Iterator[str]:
    lines = source.splitlines()

    def visit(node: ast.AST, names: dict[str, ast.expr], allowed_s: float) -> Iterator[str]:
        if isinstance(node, ast.Module | ast.FunctionDef | ast.AsyncFunctionDef):
            names = names | _bindings(node)
            marks = getattr(node, "decorator_list", [names.get("pytestmark")])
            if any(mark and "mark.serial" in ast.unparse(mark) for mark in marks):
                return
        elif isinstance(node, ast.While | ast.For | ast.comprehension):
            allowed_s = max(allowed_s, POLL_S_MAX)
        elif _expects_expiry(node):
            allowed_s = float("inf")
        elif isinstance(node, ast.Call):
            seconds = max((_number(each, names) or 0 for each in _deadlines(node)), default=0)
            text = "".join(lines[node.lineno - 1 : node.end_lineno])
            if seconds > allowed_s and "# expires" not in text:
                yield f"{node.lineno}: a deadline of {seconds} s; use DEADLINE_S"
        if isinstance(node, ast.Assert):
            comparisons = (each for each in ast.walk(node.test) if isinstance(each, ast.Compare))
            if any(_limits_time(each, names) for each in comparisons):
                yield f"{node.lineno}: a limit on real time; use DEADLINE_S or virtual time"
        for child in ast.iter_child_nodes(node):
            yield from visit(child, names, allowed_s)

    yield from visit(ast.parse(source), {}, 0)


@pytest.mark.parametrize(
    "folder", sorted({path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/*.py")} | {"."})
)
def test_no_test_has_its_own_deadline(folder: str) -> None:
    paths = TESTS.glob("*.py") if folder == "." else (TESTS / folder).rglob("*.py")
    found = [
        f"{path.relative_to(TESTS.parent)}:{violation}"
        for path in sorted(paths)
        if path.name not in DOWNLOADS_AND_BUILDS
        if REAL_TIME.search(source := path.read_text()) and not VIRTUAL.search(source)
        for violation in _violations(source)
    ]
    if found:
        pytest.fail("\n".join(found), pytrace=False)


@pytest.mark.parametrize(
    "source",
    [
        "process.wait(30)",
        "WAIT_S = 30\nrun(command, timeout=2 * WAIT_S)",
        "async def f(seconds=5):\n await asyncio.wait_for(event.wait(), seconds)",
        "Poller(seconds=20)",
        "while True: reader.read(timeout_s=5)",
        "with pytest.raises(ValueError): future.result(5)",
        "assert time.monotonic() - start < 2",
        "def f():\n took = loop.time() - start\n assert 1 < took <= 2",
        "def f():\n end = time.monotonic() + 9\n assert time.monotonic() < end",
    ],
)
def test_the_check_rejects(source: str) -> None:
    assert len(list(_violations(source))) == 1


@pytest.mark.parametrize(
    "source",
    [
        "process.wait(DEADLINE_S)",
        "Settings(timeout_s=5)",
        "while True: reader.read(timeout_s=0.1)",
        "with pytest.raises(TimeoutError): future.result(5)",
        "assert not event.wait(2)",
        "try: admin.list_topics(timeout=2)\nexcept KafkaException: pass",
        "thread.join(2)  # expires",
        "assert time.monotonic() - start > 2",
        "def f():\n end = time.monotonic() + DEADLINE_S\n assert time.monotonic() < end",
        "@pytest.mark.serial\ndef test(): process.wait(30)",
        "pytestmark = [pytest.mark.serial]\nprocess.wait(30)",
    ],
)
def test_the_check_accepts(source: str) -> None:
    assert list(_violations(source)) == []
