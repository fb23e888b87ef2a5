"""Installs an earlier release as its users have it, with its own Python and pinned libraries."""

import subprocess
import sys
from functools import partial

from isolation import host_network
from process_harness.pythons import python_3_11
from release_harness.distributions import UV, user_variables
from released import RELEASES, check_out


def install_release(release, extras, folder):
    """Install its orderwire-core without compiling it, and return the interpreter."""
    check_out(release, folder, "core", "hatch_build.py", "README.md")
    run = partial(subprocess.run, cwd=folder, env=user_variables() | {"CC": "false"}, check=True)
    with host_network():
        has_3_11 = RELEASES.index(release) <= RELEASES.index("0.7.0")
        run([UV, "venv", "--python", python_3_11() if has_3_11 else sys.executable, "venv"])
        run([UV, "pip", "install", "-p", "venv", f"./core[{extras}]"])
    return folder / "venv/bin/python"
