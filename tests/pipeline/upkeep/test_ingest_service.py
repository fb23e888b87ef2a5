"""The ingest as a service: its file, its metrics, and the units of the plant guide."""

import json
import os
import re
import signal
import subprocess
import sys
import tarfile
import time
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from threading import Event
from urllib.parse import parse_qsl

import psutil
import pytest
from broker_harness.monitoring import Scrape, get
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness import device_payloads, gap_commands, reference_plant
from lake_harness.inline_spark import inline_spark
from loopback import free_members
from plant_harness.checker import (
    Batch,
    faults_without_disruption,
    is_settled,
    reported_gaps,
    stored_rows,
)
from plant_harness.site import GUIDE, Site, local_blocks, wait
from polling import DEADLINE_S, NEVER_S
from process_harness.systemd_unit import Unit
from process_state import is_running
from snippets import section
from view_cluster import until
from web_harness.console import Api
from web_harness.prometheus import Prometheus

from orderwire.cli import ingest as ingest_command
from orderwire.cli.ingest.service import IngestService
from orderwire.cli.main import main
from orderwire.pipeline import Lake, Maintenance
from orderwire.pipeline.maintenance import upkeep
from orderwire.server.broker import BrokerProcess

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
DUCKDB_QUERY = """
import sys
import duckdb
from deltalake import DeltaTable

plant = DeltaTable(sys.argv[1]).scan(["topic", "tag", "number"])
query = '''
    SELECT topic, max(number) AS watts FROM plant
    WHERE (topic = 'zigbee2mqtt/plug' AND tag = 'power') OR topic LIKE 'shellies/%0A1B2C/%/power'
    GROUP BY 1 ORDER BY 1
'''
for topic, watts in duckdb.sql(query).fetchall():
    print(topic, watts)
"""
WATTS = "shellies/shelly1pm-0A1B2C/relay/0/power 118.25\nzigbee2mqtt/plug 26.0\n"


@pytest.mark.parametrize(("setting", "files"), [("", 4), ("no-maintenance = true", 23)])
def test_a_file_configures_it_and_sigterm_stops_it(devices, tmp_path, monkeypatch, setting, files):
    def observed(service, progress):
        if not lags:
            assert get(http, "/readyz") == (503, "starting\n")
        report(service, progress)
        if not lags or lags[-1]:
            scrapes.append(Scrape(http))
            lags.append(scrapes[-1]("ingest_lag_records"))
            if not lags[-1]:
                signal.raise_signal(signal.SIGTERM)

    http, report, scrapes, lags = free_members("http")["http"], IngestService.report, [], []
    monkeypatch.setattr(IngestService, "report", observed)
    monkeypatch.setattr(ingest_command, "session", lambda *_: nullcontext(inline_spark()))
    devices.send({str(n): {"n": n} for n in range(23)} | {"bad": "{"})
    (file := tmp_path / "ingest.toml").write_text(
        f'address = "{devices.servers}"\ntopic = "{devices.topic}"\ntable = "t"\nlake = "lake"\n'
        f'follow = true\nrows-max = 1\nhttp = "{http}"\n{setting}'
    )
    done = CliRunner().invoke(
        main, ["ingest", f"--config={file}", "--json"], catch_exceptions=False
    )
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["added"] == {"t": 23, "t_dead_letters": 1}
    assert lags[-24:] == [*range(23, -1, -1)]
    last = scrapes[-1]
    assert last("ingest_rows_total", table="t") == 23
    assert (last("ingest_dead_letters_total", table="t"), last("ready")) == (1, 1)
    assert 0 < scrapes[0]("ingest_lag_seconds") < scrapes[-2]("ingest_lag_seconds")
    assert len(devices.lake.files("t")) == files


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_a_signal_commits_the_records_that_wait(devices, monkeypatch, name):
    def observed(service, progress):
        report(service, progress)
        assert service.unready() == []
        lags.append(progress.lag_records)
        if len(lags) == 1:
            devices.send({"1": {"n": 1}})
        elif len(lags) == 2:
            signal.raise_signal(signal.Signals[name])

    report, lags = IngestService.report, []
    monkeypatch.setattr(IngestService, "report", observed)
    monkeypatch.setattr(ingest_command, "session", lambda *_: nullcontext(inline_spark()))
    monkeypatch.setattr("orderwire.pipeline.ingestion.loop.POLL_S", 0.01)
    monkeypatch.setattr("orderwire.pipeline.ingestion.auto.trigger.URGENT_INTERVAL_S", NEVER_S)
    devices.send({"0": {"n": 0}})
    source = f"--address={devices.servers}", f"--topic={devices.topic}"
    target = f"--lake={devices.lake.root}", "--table=t"
    done = CliRunner().invoke(main, ["ingest", *source, *target, "--follow", "--trigger=auto"])
    assert done.exit_code == 0, done.output
    assert (lags[1], devices.column("n")) == (1, [0, 1])


@pytest.mark.parametrize("upsert", [False, True])
def test_nothing_accumulates_and_the_ingest_resumes(devices, monkeypatch, caplog, upsert):
    def observed(progress):
        counts.append(len(list(devices.lake.root.rglob("*"))))
        if not progress.lag_records:
            stop.set()

    monkeypatch.setattr("orderwire.pipeline.storage.lake.CHECKPOINT_COMMITS", 4)
    monkeypatch.setattr("orderwire.pipeline.maintenance.compaction.TIER_FILES_MAX", 4)
    monkeypatch.setattr(upkeep, "CHECKPOINT_COMMITS", 4)
    monkeypatch.setattr(upkeep, "VACUUM_INTERVAL_MIN_S", 0)
    counts, stop = [], Event()
    devices.send({str(n): {"n": n} for n in range(36)})
    following = {"interval_s": 1, "stop": stop, "on_progress": observed}
    devices.ingest(1, upsert=upsert, maintenance=Maintenance(retain_hours=0), **following)
    assert max(counts[24:]) <= max(counts[:24])
    assert devices.lake.commit_info("t", 30) is None
    devices.send({"0": {"n": 36}})
    devices.ingest()
    assert (devices.column("n"), caplog.messages) == ([*range(upsert, 37)], [])


def test_paths_in_the_file_start_at_its_directory(tmp_path):
    (file := tmp_path / "ingest.toml").write_text(
        'file = ["bags", "s3://b/k"]\ntypes = "msg"\nschema-file = ["7=a.avsc", "/b.avsc"]'
    )
    given = ingest_command.command.make_context("ingest", [f"--config={file}"]).params
    assert given["files"] == (f"{tmp_path}/bags", "s3://b/k")
    assert given["types"] == (f"{tmp_path}/msg",)
    assert given["schema_file"] == {7: f"{tmp_path}/a.avsc", None: "/b.avsc"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('topic = "a"\ntrigger = "auto"', "--trigger auto needs --table or --table-per"),
        ('topics = "a"', "did you mean 'topic'?"),
        ('table = "t"', "name at least one topic"),
        ('topic = "a"\ntrigger = "soon"', "--trigger is set by the key 'trigger'"),
        ('topic = "a"\nupsert = true', "--upsert needs --table"),
        ('topic = "a"\ntable-per = "topic"\ntable = "t"', "--table does not apply to --table-per"),
        ('topic = "a"\nno-maintenance = true\nretain-hours = 0.5', "not apply to --no-maintenance"),
        ('file = "run.mcap"', "does not apply to --file"),
    ],
)
def test_up_refuses_a_wrong_file_before_it_starts_anything(tmp_path, text, message):
    (file := tmp_path / "ingest.toml").write_text(text)
    done = CliRunner().invoke(main, ["up", f"--data={tmp_path}/data", f"--ingest={file}"])
    assert (done.exit_code, message in done.stderr) == (2, True), done.output
    assert not (tmp_path / "data").exists()


def back_up(folder):
    """Run the manual's block. The caller does systemd's part."""
    [block] = local_blocks(section("docs/operating/recovery.md", "A single server"), folder, {})
    code = block.code.replace(f" {folder} ", f" {folder}/*.toml ")  # it also has the archive
    code = re.sub("(?m)^systemctl .*", "", code)
    subprocess.run(["bash", "-ec", code], check=True, timeout=DEADLINE_S)


def start_prometheus(stack, site):
    """Use the files of `init`, with the site's ports and shorter intervals."""
    file = site.folder / "prometheus.yml"
    targets = json.dumps([site.addresses["9100"], site.addresses["9101"]])
    text = re.sub("targets: .*", f"targets: {targets}", file.read_text())
    file.write_text(text.replace(": 15s", ": 5s"))
    return Prometheus(stack, file)


def has_added(http, rows):
    return get(http, "/readyz")[0] == 200 and Scrape(http)("ingest_rows_total") == rows


def has_topics(lake, topics):
    lake = Lake(lake)
    return "plant" in lake.tables() and {*lake.read_arrow("plant")["topic"].to_pylist()} == topics


def log_an_old_record(servers):
    admin, producer = (kind({"bootstrap.servers": servers}) for kind in (AdminClient, Producer))
    admin.create_topics([NewTopic("old", 1, 1, config={"retention.ms": "-1"})])["old"].result(
        DEADLINE_S
    )
    producer.produce("old", '{"kelvin": 1}', timestamp=int(time.time() - 400 * 86_400) * 1_000)
    assert producer.flush(DEADLINE_S) == 0


def charted_series(console, lake, **changes):
    """Return the series of the guide's link to the Tables page."""
    (link,) = re.findall(r"/#tables\?(\S+)>", GUIDE)
    view = dict(parse_qsl(link)) | {"lake": lake} | changes
    assert Api(console).get("tables")["lakes"] == [{"lake": str(lake), "tables": ["plant"]}]
    return Api(console).get("tables/history", **view)["charts"][0][0]


def oom_adjustment(pid):
    with open(f"/proc/{pid}/oom_score_adj") as file:
        return int(file.read())


@pytest.mark.needs("mosquitto", "prometheus", "root")
@AS_ROOT
@pytest.mark.parametrize("killed", [False, True])
def test_the_plants_two_services(tmp_path, monkeypatch, killed):
    began = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=3)
    monkeypatch.setattr(device_payloads, "START", began)
    messages = [*device_payloads.messages(), ("zigbee2mqtt/boiler", b'{"temperature": 95}')]
    kept = {topic for topic, _ in messages if not topic.startswith("zigbee2mqtt/bridge/")}
    kept.add("plant/boiler")
    reference = list(reference_plant.messages(start=began))
    with ExitStack() as stack:
        site = Site(stack, tmp_path, has_bridge_unit=True)
        bridge, up, ports, lake = site.bridge, site.up, site.addresses, site.lake
        prometheus = start_prometheus(stack, site)
        wait(bridge, lambda: "connected to" in bridge.journal.read_text())
        start = datetime.now(UTC)
        site.publish([(*each, 1, False) for each in messages])
        site.publish(reference[: len(reference) // 3])
        wait(up, lambda: "web console" in up.journal.read_text())
        log_an_old_record(ports["9092"])
        wait(up, lambda: get(ports["9100"], "/readyz")[0] == 200)
        site.publish(reference[len(reference) // 3 :])
        published = Batch(reference, start, datetime.now(UTC))
        site.mosquitto.publish("plant/boiler", lines=['{"celsius": 95}'])
        wait(up, lambda: has_topics(lake, kept | {each.stored_topic for each in reference}))
        wait(up, lambda: has_added(ports["9100"], Lake(lake).rows("plant") + 1))  # one has expired
        wait(up, lambda: is_settled(lake, published.end))
        rows, gaps = stored_rows(site), reported_gaps(lake)
        own = [each for each in rows if each.topic not in kept]
        assert faults_without_disruption([published], own, gaps) == ([], [])
        first = min(row.time for topic, row, _ in rows if topic in kept and topic.startswith("v3/"))
        assert first.replace(microsecond=0) == began
        gap_commands.run("lake", "gaps", f"--lake={lake}", status=1 if gaps else 0)

        run = subprocess.run(
            [sys.executable, "-c", DUCKDB_QUERY, lake / "plant"], capture_output=True, text=True
        )
        assert (run.returncode, run.stdout) == (0, WATTS), run.stderr
        console = f"http://{ports['8092']}/"
        assert max(charted_series(console, lake)["max"]) == 95
        series = charted_series(console, lake, tag="power", topic="zigbee2mqtt/plug")
        assert (min(series["min"]), max(series["max"]), sum(series["count"])) == (0, 26, 4)
        alerts = {"plant/boiler is at 95 °C.", "zigbee2mqtt/boiler is at 95 °C."}
        wait(up, lambda: alerts <= prometheus.firing())

        children = psutil.Process(up.process.pid).children(recursive=True)
        pid = re.search(r"ingest runs \(pid (\d+)", up.journal.read_text())[1]
        ingest = psutil.Process(int(pid))
        for each in ingest, *ingest.children():
            assert oom_adjustment(each.pid) > oom_adjustment(up.process.pid)
        if killed:
            os.kill(int(pid), signal.SIGKILL)
            wait(up, lambda: get(ports["9100"], "/readyz")[1].startswith("ingest: "))
            site.mosquitto.publish("zigbee2mqtt/pump", lines=['{"temperature": 30}'])
            wait(up, lambda: has_added(ports["9100"], 1))
        assert (bridge.stop(), up.stop()) == (0, 0)
        until(lambda: not any(is_running(child.pid) for child in children))
    assert Lake(lake).rows("plant") == len(rows) + killed
    back_up(tmp_path)
    with tarfile.open(tmp_path / "orderwire-backup.tar.gz") as backup:
        assert {f"{lake}/plant", f"{up.state}/data"} <= {f"/{name}" for name in backup.getnames()}


@pytest.mark.needs("root")
@AS_ROOT
def test_its_own_service_is_not_ready_without_the_broker(devices, tmp_path):
    ports = free_members("9092", "9102")
    devices.servers, http = ports.values()
    text = section("docs/operating/deployment.md", "The ingest as a service")
    (tmp_path / "ingest.toml").write_text(local_blocks(text, tmp_path, ports)[0].code)
    with ExitStack() as stack:
        unit = Unit(stack, tmp_path, "ingest")
        with BrokerProcess.start(tmp_path / "log", listen=devices.servers, tied=True):
            devices.send({"a": {"celsius": 70}}, "plant.boiler")
            wait(unit, lambda: has_added(http, 1))
        wait(unit, lambda: get(http, "/readyz")[0] == 503)
        assert get(http, "/healthz")[0] == 200
        with BrokerProcess.start(tmp_path / "log", listen=devices.servers, tied=True):
            devices.send({"a": {"celsius": 95}}, "plant.boiler")
            wait(unit, lambda: has_added(http, 2))
            assert unit.stop() == 0
    assert Lake(unit.state / "lake").rows("plant") == 2
