"""The Python on which the ROS 2 test peer and the releases up to 0.7.0 run."""

import os
from pathlib import Path

_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orderwire-ci")


def python_3_11():
    """Return the value for uv's `--python`: CI's interpreter, or else the version."""
    from_ci = _CACHE / "python3.11/bin/python3.11"
    return from_ci if from_ci.exists() else "3.11"
