"""Handles a writer's next sample in Cyclone's receive thread, without the GIL.

The function is in `fast_path.pxd`, and exists only in the compiled package. It passes every other
case to the callback of `receiver`, which alone gives the same results.
"""

from orderwire._compiled import why_interpreted


def address() -> int | None:
    """Return the address of that `from_ser` operation, if it has been compiled."""
    if why_interpreted():
        return None
    return int(_from_ser_address())  # type: ignore[name-defined]  # noqa: F821
