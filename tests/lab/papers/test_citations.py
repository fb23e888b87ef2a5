"""The manual defines every check id, and the citation checker rejects undefined tags."""

import runpy
import shutil
from pathlib import Path

import pytest

from orderwire.audit.logs.report import TITLES as LOG_TITLES
from orderwire.audit.replicated.audit import TITLES as REPLICATION_TITLES
from orderwire.audit.replicated.visibility import TITLES as VISIBILITY_TITLES
from orderwire.audit.report import TITLES

DOCS = Path(__file__).parents[3] / "docs"


def test_every_check_id_is_defined_once_under_its_printed_name() -> None:
    page = (DOCS / "reference/guarantees.md").read_text("utf-8")
    for check, title in {**TITLES, **REPLICATION_TITLES, **VISIBILITY_TITLES, **LOG_TITLES}.items():
        assert page.count(f"\n| {check} |") == 1
        assert f"| {check} | {title} |" in page


@pytest.mark.parametrize(
    ("prefix", "defined", "undefined"),
    [
        ("S000:", "def.2", "def.9"),
        ("S004:", "4.6", "4.99"),
        ("S004:", "9.10, 10.4", "9.10, 10.40"),
        ("FDP/1 ", "R9 R11.1", "R9 R11.6"),
        ("", "R10", "R11"),
        ("", "K96", "K97"),
        ("decision ", "0008", "0009"),
        ("decision ", "0149", "0150"),
        ("decisions ", "0070, 0145", "0070, 0009"),
    ],
)
def test_undefined_tags_are_reported_with_their_path(
    tmp_path: Path, prefix: str, defined: str, undefined: str
) -> None:
    shutil.copytree(DOCS, tmp_path / "docs")
    (tmp_path / "src").mkdir()
    (tmp_path / "src/good.py").write_text(f"# [{prefix}{defined}]")
    (tmp_path / "src/bad.py").write_text(f"# [{prefix}{undefined}]")
    _, errors = runpy.run_path(str(DOCS / "papers/build.py"))["build"](tmp_path)
    assert [error.split(":")[0] for error in errors if error.startswith("src/")] == ["src/bad.py"]
