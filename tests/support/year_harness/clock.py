"""The simulated clock that all processes of the year share."""

import ctypes
import mmap
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path

DAY_S = 86_400
_HERE = Path(__file__).parent
_SHARED_FOLDERS = "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "ORDERWIRE_RUNTIME_DIR"
"""They have the clock origin and the addresses that a user's processes share."""


def simulated_environment(folder):
    """Build the library, and return the environment of processes whose clock is simulated."""
    library, clock = folder / "clock.so", folder / "clock"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, _HERE / "clock.c", "-ldl"], check=True)
    clock.write_bytes(bytes(ctypes.c_int64(DAY_S)))
    return os.environ | {
        "LD_PRELOAD": str(library),
        "YEAR_CLOCK": str(clock),
        "PYTHONPATH": os.pathsep.join(map(str, [_HERE / "site", _HERE.parent])),
        **dict.fromkeys(_SHARED_FOLDERS, str(folder)),
    }


class Clock:
    """Advances the time from within that environment."""

    def __init__(self):
        with Path(os.environ["YEAR_CLOCK"]).open("r+b") as file:
            self._offset_s = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 0))

    def next_day(self):
        self._offset_s.value += DAY_S

    def date_files(self, paths):
        """Give today's date to the files that the kernel has dated since the last call."""
        now = time.time()
        for path in paths:
            with suppress(FileNotFoundError):
                if path.stat().st_mtime < now - self._offset_s.value + DAY_S / 2:
                    os.utime(path, (now, now))
