"""The rules that a linter does not know: determinism in cores, size of modules, where Spark is."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
SOURCE, LAB = ROOT / "src/orderwire", ROOT / "lab/src/orderwire_lab"
RUNTIMES = [SOURCE / name for name in ("cli", "demo", "server", "recorder", "pipeline", "spool")]
RUNTIMES += [SOURCE / name for name in ("messaging", "net", "audit/pages", "kafka/clients")]
RUNTIMES += [SOURCE / "broker" / name for name in ("cluster", "server", "storage")]
RUNTIMES += [SOURCE / "records/status/follower.py"]
RUNTIMES += [LAB / name for name in ("chaos", "codegen", "commands", "experiments")]
"""Folders and modules that may read clocks and the machine's chance."""
CORES = [SOURCE / "messaging" / name for name in ("causal", "discovery/core", "total/core")]
"""The folders inside those that may not."""
BANNED_CALLS = {"hash", "id", "uuid4", "urandom"}
BANNED_MODULES = {"random": {"Random"}, "time": set(), "secrets": set(), "uuid": {"UUID"}}
"""Module → names that may be used from it all the same."""
MODULE_LINES_MAX = 1_000
MODULES = sorted({*SOURCE.rglob("*.py"), *LAB.rglob("*.py")} - {*SOURCE.glob("kafka/generated/*")})


def _is_in(path: Path, *folders: Path) -> bool:
    return any(map(path.is_relative_to, folders))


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
    cores = [path for path in MODULES if _is_in(path, *CORES) or not _is_in(path, *RUNTIMES)]
    assert all(path.exists() for path in RUNTIMES + CORES)
    found = [
        f"{path.relative_to(ROOT)}, {use}"
        for path in cores
        for use in _banned(ast.parse(path.read_text()))
    ]
    assert found == []


def test_no_module_is_too_long() -> None:
    lines = {path: len(path.read_text().splitlines()) for path in MODULES}
    assert {path: count for path, count in lines.items() if count > MODULE_LINES_MAX} == {}


def test_only_the_pipeline_and_the_experiments_import_pyspark() -> None:
    pyspark = re.compile(r"import pyspark(?!_orderwire)|from pyspark")
    others = [path for path in MODULES if not _is_in(path, SOURCE / "pipeline")]
    users = [path for path in others if pyspark.search(path.read_text())]
    assert users == [LAB / "experiments/sweep.py"]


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
        (path.relative_to(ROOT).as_posix(), found[0])
        for path in MODULES
        if not _is_in(path, SOURCE / "broker")
        for found in methods.finditer(path.read_text())
    }
    assert users == set()
