"""A fleet's ingest with many tables, in an object store with a delay and on a local disk.

SeaweedFS is behind a proxy that delays and counts requests. Each table gets 100 JSON records per
batch. A batch is one poll with the maintenance that follows it, so some batches include merges. A
restart is a new ingest in the same Spark session, up to the end of its first poll. One follows the
first batch, and one the last.
"""

import json
import os
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

from harness import arguments, at_least, machine
from lake_harness.counting_proxy import counting_proxy
from lake_harness.object_store import running_store, using_bucket
from lake_harness.store_costs import Tables

from orderwire.pipeline import Lake, find_gaps, spark_session
from orderwire.server.broker import BrokerProcess

ROWS = 100


def run(tables, root, batches):
    count = len(tables.names)
    (first,) = tables.follow([count])
    (early_restart,) = tables.follow([0])
    _, *costs = tables.follow([count] * (batches + 1))
    (restart,) = tables.follow([0])
    gaps = tables.cost_of(find_gaps)
    lake = Lake(root)
    assert sum(map(lake.rows, tables.names)) == tables.written
    seconds = [each.seconds for each in costs]
    requests = [len(each.requests) / count for each in costs]
    return {
        "first_batch_s": round(first.seconds, 1),
        "median_batch_s": round(median(seconds), 1),
        "slowest_batch_s": round(max(seconds), 1),
        "early_restart_s": round(early_restart.seconds, 1),
        "restart_s": round(restart.seconds, 1),
        "gaps_s": round(gaps.seconds, 1),
        "requests_per_table": {
            "median_batch": round(median(requests), 1),
            "mean_batch": round(mean(requests), 1),
            "restart": round(len(restart.requests) / count, 1),
            "gaps": round(len(gaps.requests) / count, 1),
        },
    }


def main():
    parser = arguments(__doc__, repeats=1)
    parser.add_argument("--tables", type=at_least(1), default=200)
    parser.add_argument("--batches", type=at_least(1), default=40)
    parser.add_argument("--delay-ms", type=at_least(0), default=20, help="of each request")
    options = parser.parse_args()
    count, batches = (4, 2) if options.quick else (options.tables, options.batches)
    results = {}
    with ExitStack() as held:
        folder = Path(held.enter_context(tempfile.TemporaryDirectory()))
        endpoint = held.enter_context(running_store(folder))
        bucket = held.enter_context(using_bucket(endpoint))
        proxy = held.enter_context(counting_proxy(endpoint, options.delay_ms / 1_000))
        os.environ["AWS_ENDPOINT_URL"] = proxy.url
        broker = held.enter_context(BrokerProcess.start(folder / "broker"))
        spark = held.enter_context(spark_session())
        for name, root in {"s3": bucket / "lake", "local": folder / "lake"}.items():
            tables = Tables(spark, broker.address, root, proxy, count, ROWS)
            results[name] = run(tables, root, batches)
    print(json.dumps({"machine": machine(), **results}, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
