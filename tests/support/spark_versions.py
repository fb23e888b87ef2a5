"""The supported versions of PySpark, for tests that run a program on another one.

    subprocess.run([python_with(OLDEST), "job.py"])

`python -m spark_versions VERSION ARGUMENT...` does the same. Without arguments it installs OLDEST.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from importlib import metadata
from pathlib import Path

from isolation import exclusive, host_network

OLDEST = "4.0.0"
BETWEEN = ("4.1.4", "4.2.0")
NEWEST = metadata.version("pyspark")
"""The version of the test environment."""
TIMEOUT_S = 900
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orderwire-ci/pyspark")
_LAUNCHER = """#!/bin/sh
unset SPARK_HOME PYSPARK_PYTHON PYSPARK_DRIVER_PYTHON
export JAVA_HOME={java}
PATH={programs}:$PATH exec python "$@"
"""
"""A session of the calling test has set these variables for its own PySpark."""


def python_with(version: str) -> Path:
    """Return an interpreter with this PySpark and a Java for it, and the tests' other packages."""
    if version == NEWEST:
        return Path(sys.executable)
    library = pyspark_folder(version)
    launcher = Path(sys.prefix, "spark-versions", version, "python")
    with exclusive(f"pyspark-{version}"):
        if not launcher.exists():
            _create_environment(launcher, library)
    return launcher


def oldest_java() -> Path:
    """Return the home of Debian's Java 17. Spark 4.0 and 4.1 do not run on Java 25."""
    homes = sorted(Path("/usr/lib/jvm").glob("java-17-openjdk-*"))
    assert homes, "Java 17 is missing: apt-get install openjdk-17-jre-headless"
    return homes[0]


def pyspark_folder(version: str) -> Path:
    """Return a folder that has only this PySpark and its Py4J. The first call downloads them."""
    folder, partial = _CACHE / version, _CACHE / f"{version}.partial"
    install = ["uv", "pip", "install", "-q", "--no-cache", "--python", sys.executable]
    with exclusive(f"pyspark-{version}"), host_network():
        if not folder.exists():
            shutil.rmtree(partial, ignore_errors=True)
            subprocess.run(
                [*install, "--compile-bytecode", "--target", partial, f"pyspark=={version}"],
                cwd=tempfile.gettempdir(),  # in the checkout, uv would apply the pins
                timeout=TIMEOUT_S,
                check=True,
            )
            partial.rename(folder)
    return folder


def _create_environment(launcher: Path, library: Path) -> None:
    root, shared = launcher.parent, sysconfig.get_path("purelib")
    venv.create(root, clear=True, symlinks=True)
    packages = root / Path(shared).relative_to(sys.prefix)
    for entry in library.glob("py*"):
        (packages / entry.name).symlink_to(entry)
    (packages / "tests.pth").write_text(f"import site; site.addsitedir({shared!r})\n")
    (root / "bin/orderwire").write_text('#!/bin/sh\nexec python -m orderwire "$@"\n')
    (root / "bin/orderwire").chmod(0o755)
    programs, java = shlex.quote(str(root / "bin")), shlex.quote(str(oldest_java()))
    launcher.write_text(_LAUNCHER.format(programs=programs, java=java))
    launcher.chmod(0o755)


if __name__ == "__main__":
    if sys.argv[1:]:
        python = python_with(sys.argv[1])
        os.execv(python, [python, *sys.argv[2:]])
    python_with(OLDEST)
