"""The bytes that queries through `Lake.read` read from a table of ten partitions. Needs Linux.

Locally, they are all bytes that the driver and its JVM read, including the log and sockets. With
--s3, they are all bytes that the store at AWS_ENDPOINT_URL, a plain HTTP endpoint, sends.
"""

import json
import os
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.locations import locate, remove_folder
from orderwire.pipeline import Lake, spark_session

sys.path.insert(1, str(Path(__file__).parents[1]))
sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from harness import arguments, at_least, machine
from lake_filters import append
from lake_harness.counting_proxy import counting_proxy

PARTITIONS = 10
QUERIES = {
    "one partition, one column": "select sum(v0) from {t} where region = 'r3'",
    "one partition": "select max(hash(*)) from {t} where region = 'r3'",
    "one column": "select sum(v0) from {t}",
    "one id": "select * from {t} where id = 5",
    "everything": "select max(hash(*)) from {t}",
}


def fill(lake, rows, batches):
    rng = np.random.default_rng(1)
    for batch, ids in enumerate(np.array_split(np.arange(rows), batches)):
        columns = {"id": ids, "region": [f"r{n}" for n in ids % PARTITIONS]}
        columns |= {f"v{n}": rng.random(len(ids)) for n in range(4)}
        append(lake, "t", pa.table(columns), batch, ["region"])


def read_by(*pids):
    return sum(int(Path(f"/proc/{pid}/io").read_text().split()[1]) for pid in pids)


def run(spark, root, count, options):
    fill(lake := Lake(root), options.rows // (10 if options.quick else 1), options.batches)
    size = sum(file["size_bytes"] for file in lake.statistics("t").values())
    result = {"bytes": size, "files": len(lake.files("t"))}
    for name, query in QUERIES.items():
        for _ in range(1 + options.repeats):  # the first run also reads classes from jars
            before, start = count(), time.perf_counter()
            spark.sql(query, t=lake.read(spark, "t")).collect()
            read, wall_s = count() - before, time.perf_counter() - start
        result[name] = {"bytes": read, "share": round(read / size, 4), "wall_s": round(wall_s, 2)}
    return result


def main():
    parser = arguments(__doc__, repeats=1)
    parser.add_argument("--rows", type=at_least(100), default=2_000_000)
    parser.add_argument("--batches", type=at_least(1), default=10, help="files per partition")
    parser.add_argument("--s3", metavar="s3://BUCKET", help="also measure there")
    options = parser.parse_args()
    with ExitStack() as held:
        spark = held.enter_context(spark_session())
        pids = os.getpid(), spark._jvm.ProcessHandle.current().pid()
        folder = held.enter_context(tempfile.TemporaryDirectory())
        results = {"local": run(spark, folder, lambda: read_by(*pids), options)}
        if options.s3:
            proxy = held.enter_context(counting_proxy(os.environ["AWS_ENDPOINT_URL"]))
            os.environ["AWS_ENDPOINT_URL"] = proxy.url
            held.callback(remove_folder, root := locate(options.s3) / uuid.uuid4().hex)
            results["s3"] = run(spark, root, proxy.sent_bytes, options)
    print(json.dumps({"machine": machine(), **results}, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
