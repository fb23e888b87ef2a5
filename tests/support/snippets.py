"""Run the code blocks of a documentation page as a reader would.

A block with `title="FILE"` is saved as that file. The `sh` blocks run in one shell. A `text` block
is the standard output of the block before it, in which `...` matches anything.
"""

import contextlib
import doctest
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(
    r'^```(\w+)(?: title="([^"]+)")?\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?', re.M | re.S
)
_FENCED = re.compile(r"^```.*?^```$", re.M | re.S)
_FINISHED = "snippet finished with status "


class Snippet(NamedTuple):
    language: str
    file: str
    code: str
    output: str


def snippets(page: str) -> list[Snippet]:
    return [Snippet(*found) for found in _BLOCK.findall(page)]


def section(page: str, heading: str) -> str:
    """Return the text under a heading, with its subsections. `page` is relative to the checkout."""
    text = (ROOT / page).read_text(encoding="utf-8")
    prose = _FENCED.sub(lambda block: " " * len(block[0]), text)  # comments look like headings
    start = re.search(rf"^(#+) {re.escape(heading)}\n", prose, re.M)
    assert start, f"{page} has no heading {heading!r}"
    end = re.compile(rf"^#{{1,{len(start[1])}}} ", re.M).search(prose, start.end())
    return text[start.end() : end.start() if end else None]


def run_in_shell(blocks: Sequence[Snippet], folder: Path) -> None:
    """Run the blocks in `folder`, whose `.venv` is this environment, and check their output."""
    (folder / ".venv").symlink_to(sys.prefix)
    with subprocess.Popen(
        ["bash", "-o", "pipefail"],
        cwd=folder,
        env=os.environ
        | {"COLUMNS": "100", "TTY_COMPATIBLE": "0", "XDG_STATE_HOME": f"{folder}/.state"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        encoding="utf-8",
        start_new_session=True,
    ) as shell:
        try:
            for block in blocks:
                _run(block, shell)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def _run(block: Snippet, shell: subprocess.Popen[str]) -> None:
    code = block.code
    if block.file:
        code = f"mkdir -p {Path(block.file).parent}\ncat > {block.file} <<'EOF'\n{code}EOF\n"
    else:
        assert block.language == "sh", f"neither a file nor a command:\n{code}"
    print(f"{{\n{code}}} < /dev/null; echo {_FINISHED}$?", file=shell.stdin, flush=True)
    output = ""
    while not (line := shell.stdout.readline()).startswith(_FINISHED):
        assert line, f"the shell exited in:\n{code}"
        output += line
    assert line == f"{_FINISHED}0\n", code + output
    if code.endswith("&\n") and not output:
        output = shell.stdout.readline()  # a server prints one line when it is ready
    matches = doctest.OutputChecker().check_output(block.output, output, doctest.ELLIPSIS)
    assert matches, f"{code}printed:\n{output}expected:\n{block.output}"
