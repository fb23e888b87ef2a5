"""Explains why a managed ZooKeeper server could not load its snapshots and transaction logs."""

import itertools
import re
import shlex
from pathlib import Path

STORED = "version-2"
"""The folder of those files, in the server's directory."""

_LOAD_FAILURE = re.compile(
    r"^\w[\w.$]*\.(\w+Exception.*)\n(?:\tat .*\n)*?\tat .*loadDataBase", re.M
)
"""A Java stack trace that passes through the method that reads them."""
_NOT_CORRUPTION = ("Permission denied", "No space left", "Read-only file", "Too many open files")


def explain_corruption(data: Path, *, replicated: bool) -> str | None:
    """Return the problem and its remedy, if the server has exited because of its stored data."""
    log, stored = data / "zookeeper.log", data / STORED
    try:
        text = log.read_text(errors="replace")
    except OSError:
        return None
    # An unreadable snapshot is only a warning if the server can load an older one.
    failure = _LOAD_FAILURE.search(text.partition(" ERROR ")[2])
    if failure is None:
        return None
    problem = f"ZooKeeper cannot load {stored} ({failure[1]}; see {log})"
    if any(cause in text for cause in _NOT_CORRUPTION):
        return f"{problem}. Correct the permissions or the file system, and keep these files"
    names = (data / f"{STORED}.corrupt-{number}" for number in itertools.count(1))
    unused = next(path for path in names if not path.exists())
    move = shlex.join(["mv", str(stored), str(unused)])
    if replicated:
        remedy = (
            f"While a majority of the hosts are running, run `{move}` on this host only, and start "
            "it again. It then copies ZooKeeper's data from the other hosts, and keeps its records"
        )
    else:
        remedy = (
            f"Run `{move}` to start it empty. If it held the metadata of brokers, stop them and "
            "rebuild that with `orderwire cluster recover`"
        )
    return f"{problem}. A file there is corrupt or missing; check the disk. {remedy}"
