"""Time and memory of `orderwire record` for a small window of a large log, and for all of it."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

from orderwire import Fifo, Persistent, Topic
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

SLICES = 100
"""The small window is the second of this many equal parts of the log."""


def fill(brokers: str, samples: int, size: int, partitions: int) -> list[str]:
    """Write the log, and return the time after each slice."""
    topic = Topic("bench/data", Fifo(), durability=Persistent(partitions=partitions))
    times = []
    with Participant("bench", brokers=brokers, domain=f"bench-{os.getpid()}") as participant:
        writer = participant.writer(topic)
        for _ in range(SLICES):
            for _ in range(samples // SLICES):
                writer.write(os.urandom(size))
            writer.flush()
            times.append(datetime.now(UTC).isoformat())
            time.sleep(0.25)  # so that a window's margin of 1 s is a small part of the log
    return times


def measure(label: str, file: Path, *options: str) -> None:
    """Run the command, and print its figures."""
    command = [sys.executable, "-m", "orderwire", "record", str(file), "--overwrite", "--json"]
    began = time.monotonic()
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        summary = json.load(process.stdout)
        usage = os.wait4(process.pid, 0)[2]
    print(
        f"{label}: {summary['samples']} samples, {len(summary['gaps'])} gaps, "
        f"{summary['unread']} records unread, {time.monotonic() - began:.1f} s, "
        f"{usage.ru_utime + usage.ru_stime:.1f} s of CPU, {usage.ru_maxrss >> 10} MiB"
    )


def main() -> None:
    """Fill a log, and save it in three ways."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=1_000_000)
    parser.add_argument("--size", type=int, default=200)
    parser.add_argument("--partitions", type=int, default=3)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        BrokerProcess.start(Path(folder, "log"), tied=True) as broker,
    ):
        times = fill(broker.address, given.samples, given.size, given.partitions)
        file, log = Path(folder, "window.mcap"), ("--brokers", broker.address)
        small = "--start", times[0], "--end", times[1]
        measure("small window", file, *log, *small)
        measure("with --scan-all", file, *log, *small, "--scan-all")
        measure("whole log", file, *log, "--end", times[-1])


if __name__ == "__main__":
    main()
