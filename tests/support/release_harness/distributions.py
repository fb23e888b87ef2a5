"""Builds the wheels of both distributions, and installs them outside the checkout."""

import os
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path

from isolation import host_network

ROOT = Path(__file__).parents[3]
FULL, CORE = (tomllib.loads((ROOT / d / "pyproject.toml").read_text()) for d in (".", "core"))
PINS = ROOT / "constraints.txt"
UV = os.environ.get("UV", "uv")
GIT = f"git+{ROOT.as_uri()}"


def user_variables():
    """Return the environment variables, without those that only the checkout has."""
    hidden = ("PYTHONPATH", "VIRTUAL_ENV", "UV_COMPILE_BYTECODE", "ORDERWIRE_INTERPRETED")
    return {name: value for name, value in os.environ.items() if name not in hidden}


class Environment:
    """A new virtual environment, with the versions that CI pins."""

    def __init__(self, folder, requirement, *, compiler=True):
        self.folder, self.bin = folder, folder / "venv/bin"
        self.run(UV, "venv", "--python", sys.executable, "venv")
        self.install(requirement, compiler=compiler)

    def run(self, *command, status=0, **more):
        env = user_variables() | more
        done = subprocess.run(
            command, cwd=self.folder, env=env, input="", capture_output=True, text=True
        )
        assert done.returncode == status, done.stderr
        return done.stderr if status else done.stdout

    def install(self, requirement, *, compiler=True):
        more = {} if compiler else {"CC": "false"}
        with host_network():
            self.run(UV, "pip", "install", "-c", PINS, "-p", "venv", requirement, **more)
        self.run(UV, "pip", "check", "-p", "venv")

    def orderwire(self, *arguments, status=0):
        return self.run(self.bin / "orderwire", *arguments, status=status)

    def python(self, *arguments, status=0):
        return self.run(self.bin / "python", *arguments, status=status)


@cache
def _wheel_folder(scratch):
    folder = scratch / "wheels"
    environment = os.environ | {"UV_PYTHON": sys.executable}
    with host_network():
        subprocess.run([ROOT / ".ci/wheels", folder], check=True, env=environment)
    return folder


def built_wheel(scratch, name, tag):
    """Return the path of a wheel. The first call builds them all, in the folder `scratch`."""
    (found,) = _wheel_folder(scratch).glob(f"{name}-*{tag}*.whl")
    return found
