"""The README's program in causal order prints what the page shows."""

import subprocess
import sys

import pytest
from polling import DEADLINE_S
from snippets import section, snippets


@pytest.mark.network
def test_the_alarm_follows_its_reading(tmp_path):
    [program] = snippets(section("README.md", "A program in causal order"))
    (file := tmp_path / program.file).write_text(program.code)
    done = subprocess.run(
        [sys.executable, file], capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, program.output, "")
