"""Compiled versions of the steps of `receiver` that run for every sample.

They are in `fast_path.pxd`, and exist only if `IS_AVAILABLE`. The results are the same without.
"""

from typing import Any

from orderwire._compiled import why_interpreted

IS_AVAILABLE = why_interpreted() is None


def from_ser_address() -> int:
    """Return a `from_ser` operation that labels a writer's next sample without the GIL.

    It passes every other case to the callback.
    """
    return int(_from_ser_address())  # type: ignore[name-defined]  # noqa: F821


def unpack(serdata_at: int, infos_at: int, count: int, free_at: int) -> Any:
    """Do what `Receiver._unpack` does, given the addresses of its arrays and of `free`."""
    return _unpack(serdata_at, infos_at, count, free_at)  # type: ignore[name-defined]  # noqa: F821
