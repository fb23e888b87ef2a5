"""The environment in which the demo's Python processes start quickly.

The demo and Spark start more than twenty interpreters. Without a bytecode cache, each one would
compile the same modules again.
"""

import os
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import orderwire


@contextmanager
def child_environment() -> Iterator[None]:
    """Set the environment that child processes inherit, and remove their temporary files on exit.

    If Python may not write bytecode next to the sources (PYTHONDONTWRITEBYTECODE, or a read-only
    installation), the children share a temporary cache. The installation is not changed.
    """
    before = dict(os.environ)
    package = Path(orderwire.__file__).parent
    with tempfile.TemporaryDirectory(prefix="orderwire-", ignore_cleanup_errors=True) as scratch:
        try:
            os.environ["TMPDIR"] = scratch
            os.environ["OPENBLAS_NUM_THREADS"] = "1"  # NumPy's idle threads spin at import.
            if sys.dont_write_bytecode or not os.access(package, os.W_OK):
                cache = Path(scratch, "bytecode")
                for root in {
                    package,
                    *(Path(sysconfig.get_path(p)) for p in ("stdlib", "purelib")),
                }:
                    _link_bytecode(root, cache)
                os.environ["PYTHONPYCACHEPREFIX"] = str(cache)
                os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
            yield
        finally:
            os.environ.clear()
            os.environ.update(before)


def _link_bytecode(root: Path, cache: Path) -> None:
    """Link existing bytecode into the cache: with a cache prefix, Python ignores `__pycache__`."""
    suffix = f".{sys.implementation.cache_tag}.pyc"
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = [s for s in subfolders if s.isidentifier() and s not in ("test", "tests")]
        parent, name = os.path.split(folder)
        if name == "__pycache__":
            mirror = f"{cache}{parent}"
            with suppress(OSError):  # A module without a link is compiled on first use.
                os.makedirs(mirror, exist_ok=True)
                for file in files:
                    if file.endswith(suffix):
                        os.symlink(f"{folder}/{file}", f"{mirror}/{file}")
