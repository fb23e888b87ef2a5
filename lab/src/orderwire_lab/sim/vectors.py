"""Reads test vector files, replays them and checks their expectations.

Their formats are in `causal.vectors`, `discovery.vectors` and `total.vectors`.
"""

import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from orderwire.base import parsed
from orderwire.base.text import decode_text
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire_lab.sim.causal.vectors import (
    EXACT,
    VectorScenario,
    check_scenario,
    read_scenario,
)
from orderwire_lab.sim.discovery.vectors import check_discovery, is_discovery
from orderwire_lab.sim.engine.vector_format import VectorError
from orderwire_lab.sim.total.vectors import check_selective_total, is_selective_total

FILE_BYTES_MAX = 16 * 1024 * 1024
NOTHING = "the scenario has nothing to check"


class VectorFailure(msgspec.Struct, frozen=True):
    """One check that failed."""

    file: str
    algorithm: str
    why: str


class NotCovered(msgspec.Struct, frozen=True):
    """Part of a file that nothing in the catalog can check yet."""

    file: str
    expectation: str
    why: str


class VectorReport(msgspec.Struct):
    """Outcome of all files."""

    files: int = 0
    checks: int = 0
    passed: int = 0
    failed: list[VectorFailure] = []
    not_covered: list[NotCovered] = []
    verdicts: dict[str, str] = {}
    """File → "passed", "failed", or "not covered" when nothing in the catalog could check it."""

    def count(self, file: str, algorithm: str, why: str | None) -> None:
        """Count one check. `why` describes its failure, or is None if it passed."""
        self.checks += 1
        if why is None:
            self.passed += 1
        else:
            self.failed.append(VectorFailure(file, algorithm, why))

    def count_all(self, file: str, algorithm: str, outcomes: list[str | None]) -> None:
        """Count all checks of a file, which is not covered if it has none."""
        for why in outcomes:
            self.count(file, algorithm, why)
        if not outcomes:
            self.not_covered.append(NotCovered(file, "expect", NOTHING))


def find_files(path: Path) -> list[Path]:
    """Return the JSON files of a folder and the folders in it, or the file itself."""
    return sorted(path.rglob("*.json")) if path.is_dir() else [path]


def check_file(path: Path, report: VectorReport, algorithms: Mapping[str, Algorithm]) -> None:
    """Replay one file, count its checks and give it a verdict."""
    report.files += 1
    file = str(path)
    checks, failures = report.checks, len(report.failed)
    try:
        _check_file(path, file, report, algorithms)
    except VectorError as error:
        report.count(file, "-", str(error))
    except Exception as error:  # An internal error fails only this file.
        report.count(file, "-", f"the check aborted: {_describe_exception(error)}")
    if len(report.failed) > failures:
        report.verdicts[file] = "failed"
    else:
        report.verdicts[file] = "passed" if report.checks > checks else "not covered"


def _check_file(
    path: Path, file: str, report: VectorReport, algorithms: Mapping[str, Algorithm]
) -> None:
    raw = _read_object(path)
    if is_discovery(raw):
        report.count_all(file, "fdp", check_discovery(raw))
        return
    if "sends" not in raw and is_selective_total(raw):
        report.count_all(file, TachikawaST.NAME, check_selective_total(raw))
        return
    scenario = read_scenario(raw)
    unknown = sorted(set(raw) - set(VectorScenario.__struct_encode_fields__))
    for key in unknown:
        report.not_covered.append(NotCovered(file, key, "not a field of the documented format"))
    families = list(scenario.expect)
    if EXACT not in families and (scenario.stamps or scenario.causal_past or scenario.jang_tags):
        families.append(EXACT)  # these fields always describe the exact algorithm's run
    if not families:
        report.not_covered.append(NotCovered(file, "expect", NOTHING))
    for family in families:
        name = family.partition(":")[0]
        covering = [entry for entry in algorithms.values() if entry.expectation == name]
        if not covering:
            report.not_covered.append(
                NotCovered(file, family, "no algorithm of this family in the catalog")
            )
        for entry in covering:
            for why in check_scenario(scenario, entry, family):
                report.count(file, entry.name, why)
    for variant in scenario.violated_by:
        report.not_covered.append(
            NotCovered(file, variant, "deliberately wrong, not in the catalog; see tests/vectors")
        )


def _describe_exception(error: Exception) -> str:
    """Describe an exception and where it was raised."""
    place = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {error} (in {place.name}, line {place.lineno})"


def _read_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in this file.  Raises VectorError."""
    try:
        if not path.is_file():
            raise VectorError("not a regular file")
        size = path.stat().st_size
        if size > FILE_BYTES_MAX:
            raise VectorError(f"file too large: {size} bytes, at most {FILE_BYTES_MAX}")
        data = decode_text(path.read_bytes(), f"not JSON: {path.name}", VectorError).encode()
    except OSError as error:
        raise VectorError(f"cannot be read: {error.strerror}") from error
    raw = parsed(msgspec.json.Decoder().decode, data, "not JSON", VectorError)
    if not isinstance(raw, dict):
        raise VectorError(f"expected a JSON object, got {type(raw).__name__}")
    return raw


def check_paths(
    paths: list[Path], algorithms: Mapping[str, Algorithm] = ALGORITHMS
) -> VectorReport:
    """Replay every scenario at these paths."""
    report = VectorReport()
    for path in paths:
        files = find_files(path)
        if not files:
            report.count(str(path), "-", "a folder without any .json file")
        for file in files:
            check_file(file, report, algorithms)
    return report
