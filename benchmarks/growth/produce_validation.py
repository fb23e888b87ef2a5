"""CPU time that the broker spends per produced record, without sockets or a disk.

    python benchmarks/growth/produce_validation.py [OTHER_PYTHON]

OTHER_PYTHON is the interpreter of another Orderwire installation to compare with.
"""

import json
import subprocess
import sys
import time
from random import Random

from orderwire.broker.log import Appended, LogConfig, MemoryStorage, PartitionLog
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.records import Record, build_batch

NOW_MS = 1_700_000_000_000
CASES = {
    "1 x 100 B": (1, 100, 100, Compression.NONE),
    "10 x 100 B": (10, 100, 100, Compression.NONE),
    "1,000 x 100 B": (1000, 100, 100, Compression.NONE),
    "100 x 1,000 B": (100, 1000, 1000, Compression.NONE),
    **{f"1,000 x 50-150 B, {c.name.lower()}": (1000, 50, 150, c) for c in Compression},
}


def measure(count: int, smallest: int, largest: int, codec: Compression) -> float:
    """Return the best of 15 runs, in microseconds per record."""
    rng = Random(1)
    values = [rng.randbytes(largest).hex()[: rng.randint(smallest, largest)] for _ in range(count)]
    records = [
        Record(value.encode(), timestamp=NOW_MS + n // 250) for n, value in enumerate(values)
    ]
    batch = memoryview(build_batch(records, compression=codec))
    appends = 5_000 // count
    times = []
    for _ in range(15):
        log = PartitionLog.open(MemoryStorage(), LogConfig(), NOW_MS)
        start = time.process_time()
        for _ in range(appends):
            result = log.append(batch, 0, NOW_MS)
        times.append(time.process_time() - start)
        assert isinstance(result, Appended), result
    return min(times) / (appends * count) * 1e6


def main() -> None:
    """Print one row per kind of batch."""
    columns = [{name: measure(*case) for name, case in CASES.items()}]
    if sys.argv[1:] == ["--json"]:
        print(json.dumps(columns[0]))
        return
    for python in sys.argv[1:]:
        columns.append(json.loads(subprocess.check_output([python, "-I", __file__, "--json"])))
    print(f"{'µs per record':28}    this" + "   other" * len(sys.argv[1:]))
    for name in CASES:
        print(f"{name:28}" + "".join(f"{column[name]:8.3f}" for column in columns))


if __name__ == "__main__":
    main()
