"""A member's local clock: the wall clock's origin, advanced by the monotonic clock.

A process reads the wall clock once, when it starts; from then on only the monotonic clock moves
its time. A step of the wall clock shows only in `GroupClock.wall_origin_ns`.

The processes of one machine share the monotonic clock. `shared_origin_ns` gives them the same
origin too, as long as the wall clock agrees with it.
"""

import contextlib
import ctypes
import logging
import os
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, NS_PER_US, Instant

_LOG = logging.getLogger(__name__)

STEP_MIN_NS = NS_PER_S
"""A smaller change of a clock's origin is not treated as a step."""

_ORIGIN_READINGS = 16
"""Attempts to read both clocks without an interruption between them."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

_TIME_ERROR = 5
"""What adjtimex(2) returns while nothing disciplines the clock."""

# Unlike `time.monotonic_ns`, this keeps counting during a suspend, on Linux and macOS.
_uptime_ns = partial(time.clock_gettime_ns, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class GroupClock:
    """Nanoseconds since the Unix epoch; never goes back."""

    __slots__ = ("adjustment_ns", "monotonic_ns", "origin_ns", "wall_ns")

    def __init__(
        self,
        *,
        wall_ns: Callable[[], int] = time.time_ns,
        monotonic_ns: Callable[[], int] = _uptime_ns,
        origin_ns: int | None = None,
    ) -> None:
        self.monotonic_ns = monotonic_ns
        """The underlying monotonic clock, for measuring intervals."""
        self.wall_ns = wall_ns
        self.adjustment_ns = 0
        """How far it is ahead of the local clock; nonzero only in an `AdjustedClock`."""
        self.origin_ns = _origin(wall_ns, monotonic_ns) if origin_ns is None else origin_ns

    def now(self) -> Instant:
        """Return the time of the group."""
        return self.origin_ns + self.monotonic_ns()  # type: ignore[return-value]

    def wall_origin_ns(self) -> int:
        """Internal: return wall minus monotonic time as it is now, to within a millisecond."""
        return _origin(self.wall_ns, self.monotonic_ns, NS_PER_MS)

    @property
    def boot_id(self) -> str:
        """Internal: equal in processes that have the same monotonic clock; empty if unknown."""
        return _boot_id() if self.monotonic_ns is _uptime_ns else ""


class AdjustedClock(GroupClock):
    """A copy of a local clock that is stepped to the time on which the members agree."""

    __slots__ = ()

    def __init__(self, local: GroupClock) -> None:
        super().__init__(
            wall_ns=local.wall_ns, monotonic_ns=local.monotonic_ns, origin_ns=local.origin_ns
        )

    def step(self, by_ns: int) -> None:
        """Move the clock."""
        self.adjustment_ns += by_ns
        self.origin_ns += by_ns


@cache
def _boot_id() -> str:
    try:
        boot = _BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return ""
    try:  # a restarted container may have another time namespace with the same offsets
        offsets = Path("/proc/self/timens_offsets").read_text(encoding="ascii").split()
    except OSError:
        return boot
    return " ".join([boot, *offsets[-2:]])


def _origin(wall_ns: Callable[[], int], monotonic_ns: Callable[[], int], enough_ns: int = 0) -> int:
    """Return wall minus monotonic time, from the reading with the shortest interruption."""
    best: tuple[int, int] | None = None
    for _ in range(_ORIGIN_READINGS):
        before = monotonic_ns()
        wall = wall_ns()
        after = monotonic_ns()
        reading = (after - before, wall - (before + after) // 2)
        if best is None or reading[0] < best[0]:
            best = reading
        if best[0] < enough_ns:
            break
    assert best is not None
    return best[1]


def shared_origin_ns(folder: Path | None = None) -> int | None:
    """Return the origin (wall minus monotonic time) that this user's processes share.

    The first process after a boot or a clock step stores it in a file, in the user's runtime folder
    or in shared memory. If that fails, this returns None and each process reads the clocks itself.
    """
    try:
        folder = folder or Path(os.environ.get("XDG_RUNTIME_DIR") or "/dev/shm")
        boot = _BOOT_ID.read_text(encoding="ascii").strip()
        # Each time namespace has its own monotonic clock.
        namespace = os.stat("/proc/self/ns/time").st_ino
        path = folder / f"orderwire-clock-2-{os.getuid()}-{boot}-{namespace}"
        origin_ns = _origin(time.time_ns, _uptime_ns)
        if not path.exists():
            with contextlib.suppress(FileExistsError):  # another process was quicker
                _write_origin(path, origin_ns, os.link)
        elif abs(_read_origin(path) - origin_ns) > STEP_MIN_NS:
            _write_origin(path, origin_ns, os.replace)
        return _read_origin(path)
    except (OSError, ValueError) as error:
        _LOG.info(
            "cannot share a clock origin on this host; each member reads the wall clock: %s", error
        )
        return None


def _read_origin(path: Path) -> int:
    with path.open(encoding="ascii") as file:
        if os.fstat(file.fileno()).st_uid != os.getuid():
            raise OSError(f"{path} is owned by another user")
        return int(file.read(32))


def _write_origin(path: Path, origin_ns: int, publish: Callable[[Path, Path], None]) -> None:
    mine = path.with_name(f"{path.name}.{os.getpid()}")
    created = os.open(mine, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(created, "w", encoding="ascii") as file:
            file.write(str(origin_ns))
        publish(mine, path)
    finally:
        mine.unlink(missing_ok=True)


class ClockError(msgspec.Struct, frozen=True):
    """What the kernel knows about its own wall clock."""

    bound_ns: int
    """Largest distance from true time, by the kernel's own account."""
    synchronised: bool
    """Whether anything disciplines the clock at all."""


class _Timex(ctypes.Structure):
    """The head of the kernel's `struct timex`; the tail is reserved space."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("tail", ctypes.c_byte * 256),
    )


def kernel_clock_error() -> ClockError | None:
    """Return the kernel's bound on the error of its clock, or None if that is unavailable."""
    libc = ctypes.CDLL(None, use_errno=True)
    # macOS has only ntp_adjtime, whose structure starts with the same fields.
    adjtimex = getattr(libc, "adjtimex", None) or getattr(libc, "ntp_adjtime", None)
    if adjtimex is None:
        return None
    timex = _Timex()
    state = adjtimex(ctypes.byref(timex))
    if state < 0:
        return None
    return ClockError(timex.maxerror * NS_PER_US, state != _TIME_ERROR)


def is_synchronised() -> bool:
    """Return whether NTP or PTP disciplines this host's clock, according to the kernel."""
    error = kernel_clock_error()
    return error is not None and error.synchronised
