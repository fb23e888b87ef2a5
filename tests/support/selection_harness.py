"""A small project with this one's pytest settings and plugins, for the tests of CI itself."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from polling import DEADLINE_S
from selection.cases import ROOT

_UV = '#!/bin/sh\nshift 2\nexec {python} -m pytest --basetemp=tmp/$$ "$@"\n'
"""Stands for `uv run pytest`, because the project has no environment of its own."""


class Project:
    def __init__(self, folder: Path, files: dict[str, str]) -> None:
        self.folder = folder
        self.results = folder / "runs"
        shutil.copytree(ROOT / "tests/support/selection", folder / "tests/support/selection")
        for name in (
            "pyproject.toml",
            "tests/support/isolation.py",
            "tests/support/short_diffs.py",
        ):
            shutil.copy(ROOT / name, folder / name)
        self.write({".gitignore": "runs\ntmp\n.*_cache\n.hypothesis\n__pycache__\n", **files})
        self.write({"tmp/uv": _UV.format(python=shlex.quote(sys.executable))})
        (folder / "tmp/uv").chmod(0o755)
        self.results.mkdir()

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def commit(self, files: dict[str, str], hour: int = 0) -> str:
        """Commit these files at this hour of one day, and return the commit."""
        self.write(files)
        date = f"2026-01-01T{hour:02}:00:00Z"
        identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
        self.git("init", "-q", "-b", "main")
        self.git("add", ".")
        self.git(*identity, "commit", "-qm", "Change", "--date", date, GIT_COMMITTER_DATE=date)
        return self.git("rev-parse", "HEAD")

    def git(self, *arguments: str, **variables: str) -> str:
        done = self.run("git", *arguments, **variables)
        assert done.returncode == 0, done.stdout
        return done.stdout.strip()

    def pytest(self, *arguments: str) -> str:
        return self.run("uv", "run", "pytest", "-rpfE", *arguments).stdout

    def selection(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.run(sys.executable, "-m", "selection", *arguments, PYTHONPATH="tests/support")

    def plan(self, scope: str) -> subprocess.CompletedProcess[str]:
        self.pytest("-n0", "--collect-only", "--cases", "all", "--write-cases=runs/cases.json")
        return self.selection("plan", scope, "runs")

    def run(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        environment = {name: value for name, value in os.environ.items() if name != "CI_BASE"}
        environment["PATH"] = os.pathsep.join([str(self.folder / "tmp"), *os.get_exec_path()])
        return subprocess.run(
            command,
            cwd=self.folder,
            env=environment | variables,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=DEADLINE_S,
        )
