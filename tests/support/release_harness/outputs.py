"""Commands and routes whose JSON keys and metric names each release records.

Each function of `OUTPUTS` takes the unpacked fixture `files`, and yields (name, documents).
"""

import contextlib
import json
import re
import time
import urllib.error
import urllib.parse

import pytest
from bag_harness import TEXT, text
from bridge_harness import released_bridges
from bridge_harness.released_robots import publish_dds, start_broker
from lake_harness import gap_commands
from lake_harness.bridged_rows import fill_pipeline
from lake_harness.recorders import at
from loopback import free_members
from namespaces import network
from polling import DEADLINE_S, Poller
from public_interface import json_keys
from release_harness import black_box, plant
from release_harness.fleet import ADMIN, ingest_account, start_secured_broker, unpack_enrolled
from released import (
    FIXTURES,
    expected,
    finish,
    get,
    run,
    serving,
    spark_commands,
    spawn,
    unpack,
)
from web_harness.console import console

from orderwire import Fifo, Topic, sync
from orderwire.pipeline import Lake

until = Poller(interval_s=0.1).blocking


def metric_names(address):
    metrics = get(f"http://{address}/metrics").decode()
    return dict.fromkeys(re.findall(r"^# TYPE (orderwire_\w+)", metrics, re.M))


def offline_outputs(files):
    yield "audit", run("audit", files / "trace.parquet", "--waiting")
    yield "sim list", run("sim", "list")
    yield "sim run", run("sim", "run", "s000-small")
    yield "sim run --seeds", run("sim", "run", "s000-small", "--seeds=2")
    yield "sim replay", run("sim", "replay", "s000-small", "--seed=1")
    yield "vectors", run("vectors", FIXTURES.parent / "vectors/causal/lost-cover.json")
    yield "lab list", run("lab", "list")


def broker_outputs(files):
    with serving("broker", "--data", files / "new", "--listen=127.0.0.1:0") as broker:
        for action in ("create t", "write t", "list", "describe t", "read t", "delete t"):
            words = ["topic", *action.split(), "--bootstrap", broker[0]["listen"]]
            yield f"topic {action}", run(*words, stdin="line\n")
    yield "broker", broker


def pubsub_outputs(files):
    with serving("bootstrap", "--listen=127.0.0.1:0", "--state", files / "state") as server:
        join = ("--bootstrap", server[0]["listen"], "--order=fifo")
        reader = spawn("participant", "--me=a", *join, "--read=chat/*", "--count=3")
        recorder = spawn("record", files / "copy.arrow", "--me=b", *join, "--count=3")
        replay = spawn("replay", files / "recording.arrow", "--me=c", *join, "--wait-readers=2")
        try:
            yield "replay", finish(replay)
            yield "record", finish(recorder)
            samples = finish(reader)
        finally:
            reader.kill()
            recorder.kill()
    yield "participant", samples
    yield "bootstrap", server


def cluster_outputs(files):
    with serving("zookeeper", "--port=0") as zookeeper:
        ensemble = f"--zookeeper={zookeeper[0]['listen']}"
        with serving("cluster", "up", "--replicas=1", ensemble) as cluster:
            run("topic", "write", "t", "--bootstrap", cluster[0]["bootstrap"], stdin="line\n")
            yield "cluster status", run("cluster", "status", ensemble, "--topic=t")
        with serving("channel", "--listen=127.0.0.1:0", ensemble) as relay:
            pass
    yield from {"zookeeper": zookeeper, "cluster up": cluster, "channel": relay}.items()


def spark_outputs(files):
    with spark_commands() as run_on_spark:
        yield "metrics", run_on_spark("metrics", files / "trace.parquet")
        yield "count", run_on_spark("count", files / "lake", "--topic=lines")


def lake_outputs(files):
    for action in ("status", "optimize", "vacuum", "repair"):
        yield f"lake {action}", run("lake", action, "--lake", files / "lake")


def console_outputs(url, trace):
    """The console's routes, while `up_outputs` has a reader, a record and a group."""
    for page in ("", "plotly.js", "static/index.html", "api/messages/value?topic=t&start=offset"):
        yield "GET", {page.replace("/", " "): get(url + page)}
    for table in ("live/endpoints", "cluster/positions"):
        deadline = time.monotonic() + DEADLINE_S
        while not json.loads(get(f"{url}api/{table}"))["rows"]:
            assert time.monotonic() < deadline, f"{table} stays empty"
            time.sleep(0.1)
    tables = {
        "live": ("participants", "endpoints", "topics", "mismatches"),
        "cluster": ("brokers", "topics", "partitions", "groups", "positions"),
    }
    routes = [*tables, *(f"{source}/{table}" for source in tables for table in tables[source])]
    routes += ["messages?topic=t", "audit/sources", "audit?source=", "audit/violations?source="]
    routes += ["messages/causality?topic=t&at=0", "cluster/settings?topic=t"]
    for route in routes:
        source = urllib.parse.quote(str(trace)) if route.endswith("=") else ""
        yield f"GET api/{route}", json.loads(get(f"{url}api/{route}{source}"))
    with pytest.raises(urllib.error.HTTPError) as refused:  # a valid trace has no diagram
        get(f"{url}api/audit/diagram?check=O1&source={urllib.parse.quote(str(trace))}")
    with refused.value as response:
        refusal = json.load(response)
    assert refusal["error"] != "Not Found", "the route is missing"
    yield "GET api/audit/diagram", refusal


def live_outputs(url, address):
    """What `sub`, `doctor` and the console show of a running writer with a schema."""
    with sync.Participant("robot", address=address) as robot:
        writer = robot.writer(Topic("text", Fifo(), schema=TEXT))
        deadline = time.monotonic() + DEADLINE_S
        while not (page := json.loads(get(f"{url}api/messages/live?topic=text")))["rows"]:
            assert time.monotonic() < deadline, "the console shows no sample"
            writer.write(text(1), key="k", headers={"h": "v"})
            time.sleep(0.1)
        yield "GET api/messages/live", page
        reader = spawn("sub", "text", "--address", address, "--count=1")
        while reader.poll() is None and time.monotonic() < deadline:
            writer.write(text(2))
            time.sleep(0.1)
        yield "sub schema", finish(reader, None)
        yield "doctor", run("doctor", "--address", address)


def up_outputs(files):
    trace = files / "trace.parquet"
    options = ("--listen=127.0.0.1:0", "--web=127.0.0.1:0", "--http=127.0.0.1:0", "--replicas=1")
    with serving("up", "--data", files / "up", *options, f"--web-option=--audit={trace}") as up:
        address = ("--address", up[0]["address"])
        message = ("pub", "t", "m", "--key=k", "-Hh=v", "--durability=persistent", *address)
        yield "pub", finish(spawn(*message))  # before the reader starts, so that it is replayed
        reader = spawn("sub", "t", *address, "--position=p", "--count=2")
        try:
            yield from console_outputs(up[0]["web"], trace)
            finish(spawn(*message))
            yield "sub", finish(reader)
        finally:
            reader.kill()
        yield from live_outputs(up[0]["web"], up[0]["address"])
        for route in ("healthz", "readyz"):
            yield "GET", {route: get(f"http://{up[0]['http']}/{route}")}
        names = metric_names(up[0]["http"])
        # The metrics of the fleet depend on the console's last poll; see `fleet_outputs`.
        yield "GET metrics", {n: None for n in names if not n.startswith("orderwire_fleet_")}
    yield "up", up


def scaling_outputs(files):
    with serving("zookeeper", "--port=0") as zookeeper:
        ensemble, data = f"--zookeeper={zookeeper[0]['listen']}", f"--data={files / 'cluster'}"
        with serving("cluster", "up", "--replicas=1", ensemble, data) as cluster:
            run("topic", "write", "t", "--bootstrap", cluster[0]["bootstrap"], stdin="line\n")
            yield "cluster rebalance", finish(spawn("cluster", "rebalance", ensemble, "--dry-run"))
        plan = spawn("cluster", "recover", f"{ensemble}/new", data, "--dry-run")
        yield "cluster recover", finish(plan)


def account_outputs(files):
    lake = ("--lake", unpack("account", files, "0.5.0") / "fleet")
    yield "lake gaps", run("lake", "gaps", *lake, status=1)
    yield "lake status", run("lake", "status", *lake)
    yield "lake erase", run("lake", "erase", *lake, "--topic=plant/r1/#", "--verify=absent")


def repair_outputs(files):
    data = unpack("repaired", files, "0.4.0")
    yield "log repair", run("log", "repair", "--data", data, "--topic=lost")
    with start_broker(data) as broker:
        yield "topic read", run("topic", "read", "lost", "--bootstrap", broker.address, status=1)


def enrolment_outputs(files):
    with contextlib.chdir(unpack_enrolled(files, "0.5.0")), start_secured_broker() as broker:
        operator = ("--bootstrap", broker.address, ADMIN)
        yield "fleet enrol", run("fleet", "enrol", "fleet/r3", "r3.properties", *operator)
        yield "topic aliases", (aliases := run("topic", "aliases", *operator))
        removal = f"--remove={aliases[0]['aliases'][0]['alias']}"
        yield "topic aliases --remove", run("topic", "aliases", removal, *operator)
        yield "fleet revoke", run("fleet", "revoke", "fleet/r3", *operator)
        yield "fleet retire", run("fleet", "retire", "fleet/r2", *operator)


def ingest_metrics(brokers, lake):
    """Return the metric names of a following ingest, once it has committed a batch."""
    http = free_members("http")["http"]
    options = ("--lake", lake, "--topic=plant/#", "--table=plant", "--follow", f"--http={http}")
    ingest = spawn("ingest", "--bootstrap", brokers, *options)

    def has_committed():
        assert ingest.poll() is None
        with contextlib.suppress(urllib.error.URLError):
            return b"\norderwire_ingest_rows_total{" in get(f"http://{http}/metrics")

    try:
        until(has_committed)
        return metric_names(http)
    finally:
        ingest.terminate()
        finish(ingest)


def ingest_outputs(files):
    folder = unpack("account", files, "0.5.0")
    with start_broker(folder / "broker") as broker:
        yield "GET metrics", ingest_metrics(broker.address, folder / "typed")


def fleet_outputs(files):
    folder, http = unpack("account", files, "0.5.0"), free_members("http")["http"]
    with start_broker(folder / "broker") as broker:
        yield "ingest --table-per", ingest_account(broker.address, folder, "fleet")
        with console(f"--brokers={broker.address}", f"--http={http}") as api:
            for table in ("sources", "losses", "ingests"):
                api.rows(f"fleet/{table}")
                yield f"GET api/fleet/{table}", api.get(f"fleet/{table}")
            yield "GET api/fleet", api.get("fleet")
            yield "GET metrics", metric_names(http)
            series = api.get("messages/series", topic="plant/r1/heat", field="n")
            yield "GET api/messages/series", series
        window = ("--start=2023-11-14T22:13:00", "--end=2023-11-14T22:14:00", "--scan-all")
        options = ("--brokers", broker.address, "--read=plant/**", *window)
        yield "record --start", run("record", files / "window.mcap", *options, status=1)


def bridge_outputs(files):
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        ros2 = released_bridges.start_ros2(stack, files / "ros2")
        publish_dds(stack, host, ros2, [1, 3])
        server, mqtt = released_bridges.start_mqtt(stack, files / "mqtt")
        released_bridges.publish_sparkplug(server, mqtt, files, [0])
        for name, bridge in (("ros2", ros2), ("mqtt", mqtt)):
            yield f"bridge {name} GET metrics", metric_names(bridge.http)
            yield f"bridge {name} GET", {"healthz": get(f"http://{bridge.http}/healthz")}


def administration_outputs(files):
    with start_broker(unpack("shared", files, "0.4.0")) as broker:
        source = ("--bootstrap", broker.address)
        yield "position list", run("position", "list", *source)
        yield "position delete", run("position", "delete", "status", *source)
        yield "topic alter", run("topic", "alter", "fleet", "--config=retention.bytes=9", *source)
        yield "topic delete-records", run("topic", "delete-records", "fleet", "--all", *source)
    data = unpack("restored", files, "0.6.0") / "broker"
    yield "fleet restored", run("fleet", "restored", "--data", data)


def amendment_outputs(files):
    lake = unpack("amended", files, "0.6.0") / "fleet"
    yield "lake gaps", run("lake", "gaps", "--lake", lake, status=1)
    with console(f"--lake={lake}") as api:
        yield "GET api/tables", api.get("tables")
        view = {"lake": lake, "table": "heat", "column": "n"}
        view |= {"start": at(0) // 10**6, "end": at(20) // 10**6}
        for reader in ("columns", "extent", "devices", "history", "gaps"):
            yield f"GET api/tables/{reader}", api.get(f"tables/{reader}", **view)
    explain = ("lake", "explain", "--lake", lake)
    added = run(*explain, "--source=plant/r1", *gap_commands.window(14, 16), "--reason=test")
    yield "lake explain", added
    yield "lake explain --list", run(*explain, "--list")
    yield "lake explain --withdraw", run(*explain, "--withdraw", added[0]["added"][0]["id"])
    yield "lake erase --before", run("lake", "erase", "--lake", lake, "--before=2024-01-01")


def ring_outputs(files):
    folder = unpack("ring", files, "0.6.0")
    fetch = black_box.fetch_command(*expected("ring", "0.6.0")["unrequested"])
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        stack.enter_context(start_broker(folder / "broker", listen=released_bridges.BROKERS))
        yield "fleet fetch --no-wait", run(*fetch, "--no-wait")
        robot = black_box.Robot(stack, host, folder / "spool")
        yield "fleet fetch", run(*fetch, "--wait")
        yield "bridge --keep GET metrics", metric_names(robot.bridge.http)


def tag_outputs(files):
    folder = unpack("plant", files, "0.7.0")
    yield "ingest --file --table", plant.import_file(folder)
    with start_broker(folder / "broker") as broker:
        plant.produce(broker.address, "boiler", "1", first=4)
        yield "ingest --format tags", plant.ingest(broker.address, folder)
    with console(f"--lake={folder / 'lake'}") as api:
        view = {"lake": folder / "lake", "table": "plant"}
        yield "GET api/tables/tags", api.get("tables/tags", **view)
        view |= {"topic": "boiler", "tag": "pump", "end": plant.START_MS + 10_000}
        yield "GET api/tables/history", api.get("tables/history", **view)
        status, _, content = api.request("api/tables/csv", **view)
        assert status == 200, content
        yield "GET api/tables/csv", dict.fromkeys(content.decode().splitlines()[0].split(","))


def sql_outputs(files):
    lake, http = unpack("plant", files, "0.7.0") / "lake", free_members("http")["http"]
    with serving("lake", "serve", "--lake", lake, "--listen=127.0.0.1:0", f"--http={http}") as sql:
        yield "lake serve GET metrics", metric_names(http)
    yield "lake serve", sql


def causes_outputs(files):
    fill_pipeline(Lake(files / "causes"), 1, 10)
    selection = ("--lake", files / "causes", "--table=alarm", "--where=n = 5")
    yield "lake causes", finish(spawn("lake", "causes", *selection))


def demo_outputs(files):
    yield "demo", finish(spawn("demo", "--folder", files / "demo"))


OUTPUTS = (
    offline_outputs,
    broker_outputs,
    pubsub_outputs,
    lake_outputs,
    cluster_outputs,
    spark_outputs,
    up_outputs,
    scaling_outputs,
    account_outputs,
    repair_outputs,
    enrolment_outputs,
    fleet_outputs,
    ingest_outputs,
    bridge_outputs,
    administration_outputs,
    amendment_outputs,
    ring_outputs,
    tag_outputs,
    sql_outputs,
    causes_outputs,
    demo_outputs,
)


def output_keys(outputs, files):
    return sorted(key for name, printed in outputs(files) for key in json_keys(printed, name))
