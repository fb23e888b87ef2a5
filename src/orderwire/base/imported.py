"""Looks at libraries that the application may have imported, without importing them."""

import sys
from typing import Any


def imported(module: str, name: str) -> Any:
    """Return an attribute of a module, or None if no import has defined it yet.

    A module is in `sys.modules` from the start of its import, which another thread may be running.
    """
    return getattr(sys.modules.get(module), name, None)


def is_instance_of(value: object, module: str, name: str) -> bool:
    """Return whether the value is an instance of the module's class with that name."""
    cls = imported(module, name)
    return cls is not None and isinstance(value, cls)
