"""Java, the one prerequisite besides Python: Spark and ZooKeeper run on it."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from orderwire.base.errors import OrderwireError

JAVA_MAJOR_MIN = 17
"""Spark 4.0 and 4.1 do not run on Java 25, which is otherwise the tested one."""
JAVA_CHECK_SECONDS_MAX = 20


class JavaMissingError(OrderwireError):
    """Java is missing, or its version does not fit."""

    problem = ""
    """What `find_java` found, without the remedy."""
    remedy = ""


def find_java(user: str) -> tuple[str, int]:
    """Return the `java` to start and its major version; `user` names the feature that needs it.

    JAVA_HOME takes precedence over the PATH. Raises JavaMissingError with installation advice.
    """
    home = os.environ.get("JAVA_HOME")
    program = str(Path(home) / "bin" / "java") if home else shutil.which("java")
    hint = (
        f"{user} needs Java {JAVA_MAJOR_MIN} or newer. Install it with "
        "`apt-get install openjdk-25-jre-headless` (Debian 13, Ubuntu), "
        "`dnf install java-25-openjdk-headless` (Fedora) or `brew install openjdk@25` (macOS)"
    )

    def missing(problem: str) -> JavaMissingError:
        error = JavaMissingError(f"{problem}. {hint}")
        error.problem = problem
        error.remedy = hint
        return error

    if program is None:
        raise missing("no `java` on the PATH and no JAVA_HOME")
    try:
        output = subprocess.run(
            [program, "-version"],
            capture_output=True,
            text=True,
            timeout=JAVA_CHECK_SECONDS_MAX,
            check=False,
        ).stderr
    except (OSError, subprocess.TimeoutExpired) as error:
        raise missing(f"{program} does not run ({error})") from error
    major = java_major(output)
    if major is None:
        raise missing(f"{program} -version printed no version: {output.strip()!r}")
    if major < JAVA_MAJOR_MIN:
        raise missing(f"{program} is Java {major}")
    return program, major


def java_major(told: str) -> int | None:
    """Read the major version out of what `java -version` prints; None when there is none."""
    found = re.search(r'version "(?:1\.)?(\d+)', told)
    return int(found.group(1)) if found else None
