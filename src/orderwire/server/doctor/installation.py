"""Checks of the distribution, its libraries, the compiled modules and Java."""

import operator
import platform
import re
from collections.abc import Iterator
from importlib import metadata
from importlib.util import find_spec

from orderwire._compiled import VARIABLE, why_interpreted
from orderwire.base.extras import EXTRAS, install_command, installed, release
from orderwire.base.java import JavaMissingError, find_java
from orderwire.base.zones import database_version
from orderwire.server.doctor.findings import Finding

_REQUIREMENT = re.compile(r"([\w.-]+)(?:\[.*?\])?\s*([^;]*)(?:;(.*))?")
_BOUND = re.compile(r"(>=|<)\s*([0-9.]+)")
_HOLDS = {">=": operator.ge, "<": operator.lt}


def check_installation() -> Iterator[Finding]:
    """Yield the findings that do not depend on the command's options."""
    distributions = installed()
    if len(distributions) > 1:
        yield Finding(
            "version",
            "problem",
            "orderwire and orderwire-core are both installed, and overwrite each other's files",
            "Uninstall both, and install one of them",
        )
    else:
        name = next(iter(distributions), "orderwire")
        yield Finding("version", "ok", f"{name} {release()} on Python {platform.python_version()}")
        if distributions:
            yield from _libraries(name)
    yield _extras(next(iter(distributions), "orderwire"))
    yield _compiled()
    yield _java()
    yield _zones()


def _numbers(version: str) -> tuple[int, ...]:
    found = re.match(r"[0-9]+(\.[0-9]+)*", version)
    return (*map(int, found[0].split(".") if found else ()), 0, 0, 0)[:4]


def _libraries(distribution: str) -> list[Finding]:
    """Compare the installed libraries with the bounds that the distribution declares."""
    problems: dict[str, Finding] = {}
    checked = set()
    for found in filter(None, map(_REQUIREMENT.match, metadata.requires(distribution) or ())):
        name, bounds, marker = found.groups()
        remedy = f"pip install '{name}{bounds.strip()}'"
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            if not marker:
                problems[name] = Finding("libraries", "problem", f"{name} is missing", remedy)
            continue
        checked.add(name)
        if not all(
            _HOLDS[sign](_numbers(version), _numbers(bound))
            for sign, bound in _BOUND.findall(bounds)
        ):
            message = f"{name} {version} is installed, but Orderwire needs {bounds.strip()}"
            optional = "extra" in (marker or "")
            problems[name] = Finding(
                "libraries", "warning" if optional else "problem", message, remedy
            )
    count = len(checked - {distribution})
    return [*problems.values()] or [Finding("libraries", "ok", f"{count} have a supported version")]


def _has(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ImportError:
        return False


def _extras(distribution: str) -> Finding:
    missing = sorted({extra for module, extra in EXTRAS.items() if not _has(module)})
    if not missing:
        return Finding("extras", "ok", "all are installed")
    return Finding(
        "extras",
        "note",
        f"not installed: {', '.join(missing)}",
        f"If you need one, install it as with {install_command(distribution, missing[0])}",
    )


def _compiled() -> Finding:
    if (why := why_interpreted()) is None:
        return Finding("compiled", "ok", "the per-message code is compiled")
    remedy = (
        f"Unset {VARIABLE}"
        if VARIABLE in why
        else "Install a manylinux wheel, or install a C compiler and Python's headers (on Debian, "
        "gcc and python3-dev) and reinstall Orderwire"
    )
    return Finding("compiled", "warning", f"the per-message code is interpreted: {why}", remedy)


def _java() -> Finding:
    try:
        program, major = find_java("Total order without voters, replicated brokers or Spark")
    except JavaMissingError as error:
        if not _has("pyspark"):
            return Finding("java", "note", "not usable, and not needed without the spark extra")
        return Finding("java", "problem", error.problem, f"{error.remedy}; check JAVA_HOME too")
    return Finding("java", "ok", f"Java {major} at {program}")


def _zones() -> Finding:
    if not _has("tzdata"):
        return Finding("zones", "note", "no time zones, and not needed without the pipeline extra")
    return Finding("zones", "ok", f"time zone database {database_version()}, from tzdata")
