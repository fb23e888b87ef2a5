"""The rules that a linter does not know: determinism in cores, size of modules, where Spark is."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

SOURCE = Path(__file__).parents[1] / "src" / "orderwire"
RUNTIMES = {"bridges", "chaos", "aio", "cli", "lab", "participant", "pipeline", "report", "web"}
RUNTIMES |= {"demo", "doctor", "fleet", "incidents", "recorder", "sql"}
"""Packages that may read clocks and the machine's chance."""
BANNED_CALLS = {"hash", "id", "uuid4", "urandom"}
BANNED_MODULES = {"random": {"Random"}, "time": set(), "secrets": set(), "uuid": {"UUID"}}
"""Module → names that may be used from it all the same."""
MODULE_LINES_MAX = 1_000
MODULES = sorted(path for path in SOURCE.rglob("*.py") if "generated" not in path.parts)


def _package(path: Path) -> str:
    parts = path.relative_to(SOURCE).parts
    return parts[1] if parts[0] == "research" else parts[0]


def _banned(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id=name)) if name in BANNED_CALLS:
                yield f"line {node.lineno}: {name}()"
            case ast.Call(func=ast.Attribute(attr=name)) if name in {"uuid4", "urandom"}:
                yield f"line {node.lineno}: .{name}()"
            case ast.Attribute(value=ast.Name(id=module), attr=name) if (
                module in BANNED_MODULES and name not in BANNED_MODULES[module]
            ):
                yield f"line {node.lineno}: {module}.{name}"
            case ast.ImportFrom(module=str(module), names=names) if module in BANNED_MODULES:
                for alias in names:
                    if alias.name not in BANNED_MODULES[module]:
                        yield f"line {node.lineno}: from {module} import {alias.name}"


def test_deterministic_packages_read_no_clock_or_random_source() -> None:
    cores = [path for path in MODULES if _package(path) not in RUNTIMES]
    assert SOURCE / "ordering/fifo.py" in cores
    found = [
        f"{path.relative_to(SOURCE)}, {use}"
        for path in cores
        if path.name != "generate.py"
        for use in _banned(ast.parse(path.read_text()))
    ]
    assert found == []


def test_no_module_is_too_long() -> None:
    lines = {path: len(path.read_text().splitlines()) for path in MODULES}
    assert {path: count for path, count in lines.items() if count > MODULE_LINES_MAX} == {}


def test_only_the_pipeline_imports_pyspark() -> None:
    pyspark = re.compile(r"import pyspark(?!_orderwire)|from pyspark")
    users = {_package(path) for path in MODULES if pyspark.search(path.read_text())}
    assert users == {"pipeline"}


def test_no_module_has_a_catch_all_name() -> None:
    names = {path.stem for path in MODULES} | {
        path.name for path in SOURCE.rglob("*") if path.is_dir()
    }
    assert names.isdisjoint({"utils", "util", "common", "helpers", "misc"})


def test_rules_catch_what_they_ban() -> None:
    bad = "import random, time\nrandom.random()\ntime.time()\nhash(1)\nfrom time import monotonic\n"
    assert len(list(_banned(ast.parse(bad)))) == 4
    assert list(_banned(ast.parse("from random import Random\nRandom(1)"))) == []


def test_no_group_request_uses_the_admin_client_of_librdkafka() -> None:
    """It can abort the process when a broker restarts. `kafka.clients.groups` sends them."""
    methods = re.compile(r"\b(list|describe|delete|alter)_(consumer_group\w*|groups)\b(?! import)")
    users = {
        (path.relative_to(SOURCE).as_posix(), found[0])
        for path in MODULES
        if _package(path) != "broker"
        for found in methods.finditer(path.read_text())
    }
    assert users == set()
