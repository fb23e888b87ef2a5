"""The supported versions of the cyclonedds package, and where their memory layouts differ."""

import importlib.metadata
from typing import NamedTuple


class StructLayout(NamedTuple):
    """Sizes and offsets in bytes, on 64-bit little-endian systems."""

    sertype_bytes: int
    """The size of `struct ddspy_sertype`."""
    connections_after_factory: int
    """From ddsi_tran_factories in `struct ddsi_domaingv` to the connections that send discovery."""


VERSION = "11.1.1"
"""Its wheels contain Cyclone DDS 11.1."""
ARM_VERSION = "11.0.1"
"""ARM has no wheels, and the C library is on a package registry only in this version."""
LAYOUTS = {
    VERSION: StructLayout(sertype_bytes=232, connections_after_factory=96),
    ARM_VERSION: StructLayout(sertype_bytes=216, connections_after_factory=48),
}


def installed_layout() -> StructLayout:
    """Return the layout of the installed version. Raises OSError if it is not supported."""
    found = importlib.metadata.version("cyclonedds")
    if found not in LAYOUTS:
        raise OSError(
            f"cyclonedds {found} is not supported, because the bridge depends on its memory "
            f"layout; install cyclonedds=={VERSION}, or {ARM_VERSION} on ARM"
        )
    return LAYOUTS[found]
