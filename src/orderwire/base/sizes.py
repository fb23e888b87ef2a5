"""Sizes in messages and command output."""

_UNITS = ("KiB", "MiB", "GiB", "TiB")


def size_text(size_bytes: int) -> str:
    """Return a size such as `512 B` or `1.5 MiB`."""
    for power, unit in reversed(list(enumerate(_UNITS, 1))):
        if size_bytes >= 1024**power:
            return f"{size_bytes / 1024**power:.1f} {unit}"
    return f"{size_bytes} B"
