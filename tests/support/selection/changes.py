"""What has changed in the checkout, and which test files are close to that."""

import ast
import hashlib
import os
import re
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from selection.cases import ROOT, file_of
from selection.rules import SelectionError

RECENT_S = 6 * 3_600
"""Without a known base, the commits of this time before the last one count as the change."""
SAME_FOLDER, SAME_PACKAGE, UNRELATED = range(3)
"""How close a test file is to the changed files."""


@dataclass(frozen=True)
class Changes:
    commit: str
    base: str
    paths: frozenset[str] = frozenset()
    """The files that differ from the base, committed or not."""
    kept: frozenset[str] = frozenset()
    """The test functions in those files that the base has with the same code, in any file."""

    @classmethod
    def find(cls, passed: str, root: Path = ROOT) -> "Changes":
        """Compare with the base. `passed` is a commit on which every function passed."""
        commit = _git(root, "rev-parse", "HEAD")
        if not commit:
            raise SelectionError(f"{root} is not a git checkout. Run CI in a clone.")
        base = _base(root, commit, passed)
        changed = _paths(root, "diff", "--name-only", "--no-renames", base)
        untracked = _paths(root, "ls-files", "--others", "--exclude-standard")
        paths = frozenset(changed + untracked)
        files = list(filter(is_test_file, paths))
        earlier = {
            code
            for file in files
            for code in _functions(_git(root, "show", f"{base}:{file}")).values()
        }
        kept = frozenset(
            f"{file}::{name}"
            for file in files
            if (root / file).exists()
            for name, code in _functions((root / file).read_text()).items()
            if code in earlier
        )
        return cls(commit, base, paths, kept)

    def has_function(self, function: str) -> bool:
        """Return whether a test function is new or edited. Moving its file does not count."""
        return file_of(function) in self.paths and function not in self.kept

    def distances(self, test_files: Iterable[str], root: Path = ROOT) -> dict[str, int]:
        """Rank each test file by what it names.

        Following imports would not help, because nearly every test imports nearly everything.
        """
        near, packages, folders = set(), set(), []
        for path in map(PurePosixPath, self.paths):
            if path.parts[:3] == ("lab", "src", "orderwire_lab"):
                packages.add("lab")
                near.add(".".join(path.parts[2:-1]))
            elif path.parts[:2] == ("src", "orderwire"):
                package = PurePosixPath(path.parts[2]).stem
                packages.add(package)
                near.add(".".join(path.parts[1:-1]) if path.parts[3:] else f"orderwire.{package}")
            elif path.parts[:2] == ("tests", "support"):
                near.add(PurePosixPath(path.parts[2]).stem)
            elif path.name == "conftest.py":
                folders.append(f"{path.parent}/")
            elif path.suffix and not is_test_file(str(path)):
                near.add(path.name)
        names_near = _any_word(near)
        names_package = _any_word(f"orderwire.{package}" for package in packages)
        distances = {}
        for file in test_files:
            text = (root / file).read_text()
            if file.startswith(tuple(folders)) or names_near.search(text):
                distances[file] = SAME_FOLDER
            elif packages & set(file.split("/")) or names_package.search(text):
                distances[file] = SAME_PACKAGE
            else:
                distances[file] = UNRELATED
        return distances


def is_test_file(path: str) -> bool:
    return re.fullmatch(r"tests/(.*/)?test_[^/]*\.py", path) is not None


def _functions(source: str) -> dict[str, str]:
    """Return the code of each function of a module, without its layout and comments."""
    return {
        node.name: ast.dump(node)
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def digest_of(file: Path) -> str:
    return hashlib.sha256(file.read_bytes() if file.is_file() else b"").hexdigest()[:16]


def product_digest(root: Path = ROOT) -> str:
    """Identify the content on which any test may depend: all but test files and their costs."""
    digest = hashlib.sha256()
    for path in sorted(_paths(root, "ls-files", "--cached", "--others", "--exclude-standard")):
        if not is_test_file(path) and path != "tests/costs.toml":
            digest.update(f"{path} {digest_of(root / path)}\n".encode())
    return digest.hexdigest()[:16]


def _base(root: Path, commit: str, passed: str) -> str:
    """Return CI_BASE, or where the branch left its upstream, or the start of the recent work."""
    if named := os.environ.get("CI_BASE"):
        if not (base := _git(root, "merge-base", named, commit)):
            raise SelectionError(f"CI_BASE={named} is not a commit here. Fetch it, or unset it.")
        return base
    forked = _git(root, "merge-base", "@{upstream}", commit)
    if forked and forked != commit:
        return forked
    committed_s = int(_git(root, "log", "-1", "--format=%ct"))
    base = _git(root, "rev-list", "-1", f"--before=@{committed_s - RECENT_S}", commit)
    base = base or _git(root, "rev-list", "--max-parents=0", commit).split()[-1]
    if passed and _is_ancestor(root, base, passed) and _is_ancestor(root, passed, commit):
        return passed
    return base


def _is_ancestor(root: Path, older: str, newer: str) -> bool:
    return _git(root, "merge-base", older, newer) == older


def _any_word(words: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(rf"\b{re.escape(word)}\b" for word in words) or "(?!)")


def _paths(root: Path, command: str, *arguments: str) -> list[str]:
    return [path for path in _git(root, command, "-z", *arguments).split("\0") if path]


def _git(root: Path, *arguments: str) -> str:
    """Return git's output, or nothing if it fails."""
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else ""
