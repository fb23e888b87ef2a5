"""Every example runs, and prints what is beside it."""

import subprocess
import sys
from pathlib import Path

import pytest
from polling import DEADLINE_S

EXAMPLES = sorted((Path(__file__).parents[3] / "examples").glob("*.py"))


@pytest.mark.network
@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.stem)
def test_example_prints_its_output(example: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(example)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == example.with_suffix(".out").read_text()
    assert done.stderr == ""


def test_there_are_examples() -> None:
    assert EXAMPLES
