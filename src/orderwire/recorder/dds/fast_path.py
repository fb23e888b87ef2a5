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


def take(
    receiver: Any, take_at: int, free_at: int, serdata_at: int, infos_at: int, reader: int
) -> Any:
    """Do what `DdsReceiver._take` does, given the addresses of its functions and arrays."""
    count = _take(take_at, reader, serdata_at, infos_at)  # type: ignore[name-defined]  # noqa: F821
    if receiver.layout_problem:
        raise OSError(receiver.layout_problem)
    return _unpack(serdata_at, infos_at, count, free_at)  # type: ignore[name-defined]  # noqa: F821
