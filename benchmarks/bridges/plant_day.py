"""The size of a day of the small plant, in a merged tag table and in InfluxDB.

The plant of `footprint.py` first runs for `--seconds` through Mosquitto and the bridge. That gives
real records, and the delays of their times, on which the size depends. A day of readings is then
written to a second log with those headers and with delays drawn at random from those. The ingest
has the settings of the plant guide, and `lake optimize` merges its files.

InfluxDB gets the same readings and times, with one point per message and the topic as its tag. Its
size is that of its TSM files after a full compaction. A missing reading fails the run.

Needs root, iproute2, curl, Mosquitto and InfluxDB 1. Prints one JSON object.
"""

import argparse
import contextlib
import json
import os
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import footprint
import harness
import numpy as np
from bridge_harness.small_sources import play, small_plant
from confluent_kafka import Producer
from footprint import DAY_S, ORDERWIRE, PLANT_TAGS, until

from orderwire.pipeline import Lake, optimize
from orderwire.records.records import HEADER, decode_header, encode_header
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.namespaces import Namespace

PERIOD_NS = 10 * 10**9
INFLUX = "127.0.0.1:8086"
INFLUX_SETTINGS = """reporting-enabled = false
[meta]
dir = "{folder}/meta"
[data]
dir = "{folder}/shards"
wal-dir = "{folder}/wal"
cache-snapshot-write-cold-duration = "5s"
compact-full-write-cold-duration = "10s"
[monitor]
store-enabled = false
[http]
bind-address = "{address}"
log-enabled = false
"""


def real_records(folder, seconds):
    """Run the plant, and return its records."""
    with contextlib.ExitStack() as stack:
        site = footprint.Site(stack, folder, "plant", has_lake=False)
        count = sum(1 for _ in play(site.publishers, seconds))
        until(lambda: len(list(site.records())) == count, "the log lacks messages")
        return list(site.records())


def header_of(record):
    return decode_header(dict(record.headers())[HEADER])


def periods_of_a_day(records):
    """Yield each period's messages in order, as their time, topic and payload."""
    stamps = defaultdict(list)
    for record in records:
        own = stamps[record.key().decode()]
        own.append(header_of(record).stamp - len(own) * PERIOD_NS)
    delays = np.array([stamp - min(own) for own in stamps.values() for stamp in own])
    delays = delays[delays > 0]
    devices = small_plant(SimpleNamespace(publish=lambda *_, **__: None))
    phases = np.array([min(stamps[each.topic]) % PERIOD_NS for each in devices])
    midnight = (int(time.time()) // DAY_S - 2) * DAY_S * 10**9
    random = np.random.default_rng(1)
    for start in range(midnight, midnight + DAY_S * 10**9, PERIOD_NS):
        times = (start + phases + random.choice(delays, len(devices))).tolist()
        pairs = zip(times, devices, strict=True)
        yield sorted((at, each.topic, each.publish(at / 1e9)) for at, each in pairs)


def table_bytes(folder, records, periods):
    header, headers = header_of(records[-1]), dict(records[-1].headers())
    header.sequence = 0
    with BrokerProcess.start(folder / "day", tied=True) as broker:
        producer = Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
        for messages in periods:
            for time_ns, topic, payload in messages:
                header.sequence += 1
                header.stamp = time_ns
                headers[HEADER] = encode_header(header)
                record = header.kafka_topic, payload, topic
                producer.produce(*record, timestamp=time_ns // 10**6, headers=headers)
            producer.flush()
        footprint.configure(folder / "ingest.toml", {"trigger": None})
        command = *ORDERWIRE, "ingest", "--config=ingest.toml", f"--address={broker.address}"
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    lake = Lake(folder / "lake")
    optimize(lake, "plant")
    check_count("The table", lake.rows("plant"), periods)
    return sum(file["size_bytes"] for file in lake.statistics("plant").values())


def influx(path, body=b"", **parameters):
    url = f"http://{INFLUX}/{path}?{urllib.parse.urlencode(parameters | {'db': 'plant'})}"
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, body) as response:
        return response.read()


def point(time_ns, topic, payload):
    fields = ",".join(f"{tag}={json.dumps(value)}" for tag, value in json.loads(payload).items())
    return f"plant,topic={topic} {fields} {time_ns // 1_000}"


def start_influx(stack, folder):
    settings = folder / "influxdb.conf"
    settings.write_text(INFLUX_SETTINGS.format(folder=folder, address=INFLUX))
    server = subprocess.Popen(["influxd", "-config", settings], stderr=subprocess.DEVNULL)
    stack.callback(footprint.stop, server)
    until(lambda: not subprocess.call(["curl", "-sf", f"{INFLUX}/ping"]), "InfluxDB is not ready")
    influx("query", q="CREATE DATABASE plant")
    return server


def is_compacted(folder):
    is_flushed = not any(each.stat().st_size for each in folder.glob("wal/**/*.wal"))
    shards = [each.parent for each in folder.glob("shards/**/*.tsm*")]
    return is_flushed and len(shards) == len(set(shards))


def influx_bytes(stack, folder, periods):
    start_influx(stack, folder)
    for at in range(0, len(periods), 25):
        lines = (point(*each) for messages in periods[at : at + 25] for each in messages)
        influx("write", "\n".join(lines).encode(), precision="u")
    until(lambda: is_compacted(folder), "InfluxDB has not compacted its files")
    counted = json.loads(influx("query", q="SELECT count(*) FROM plant"))
    check_count("InfluxDB", sum(counted["results"][0]["series"][0]["values"][0][1:]), periods)
    return sum(each.stat().st_size for each in folder.glob("shards/**/*.tsm"))


def check_count(system, stored, periods):
    if stored != (sent := PLANT_TAGS * sum(map(len, periods))):
        raise SystemExit(f"{system} has {stored} of {sent} readings")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=harness.at_least(30), default=60, help="default 60")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the network namespace needs root")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = str(folder)
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
        host = Namespace(stack, OSError)
        host.run("ip link set lo up")
        stack.enter_context(host.entered())
        records = real_records(folder, options.seconds)
        periods = list(periods_of_a_day(records))
        sizes = {
            "tag_table": table_bytes(folder, records, periods),
            "influxdb": influx_bytes(stack, folder, periods),
        }
    messages = sum(map(len, periods))
    each = {name: round(size / messages, 1) for name, size in sizes.items()}
    print(
        json.dumps({"machine": harness.machine(), "messages": messages, "bytes_per_message": each})
    )


if __name__ == "__main__":
    main()
