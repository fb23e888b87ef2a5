"""The operating systems that Orderwire runs on."""

import sys
from collections.abc import Callable


def require_posix(error: Callable[[str], Exception]) -> None:
    """Raise `error` on Windows, which lacks the file locks, signals and socket calls in use."""
    if sys.platform == "win32":
        raise error(
            "Orderwire does not support Windows; run it under WSL 2 or in a Linux container"
        )
