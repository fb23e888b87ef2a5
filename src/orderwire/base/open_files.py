"""The limit on this process's open file descriptors."""

import resource
from contextlib import suppress

_LIMIT_MAX = 1 << 20
_MACOS_OPEN_MAX = 10_240


def limit() -> int:
    """Return the number of descriptors that this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _LIMIT_MAX if soft == resource.RLIM_INFINITY else soft


def raise_limit() -> None:
    """Raise the soft limit to the hard limit, as far as the system allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = _LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, _LIMIT_MAX)
    for wanted in (highest, min(highest, _MACOS_OPEN_MAX)):
        if wanted > limit():
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
