"""Several threads open logs at once."""

import subprocess
import sys

RACE = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from msgspec import defstruct
from orderwire.broker.log.sealed import seal, unseal

def read(content):
    barrier.wait()
    return unseal(seal(content), type(content))

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(4)
with ThreadPoolExecutor(4) as pool:
    for _ in range(1_000):
        Row = defstruct("Row", [("batches", list[int])], array_like=True)
        content = defstruct("File", [("rows", list[Row])], array_like=True)([Row([1])])
        assert list(pool.map(read, [content] * 4)) == [content] * 4
"""


def test_threads_may_decode_a_type_for_the_first_time_together():
    assert subprocess.run([sys.executable, "-c", RACE], check=False).returncode == 0
