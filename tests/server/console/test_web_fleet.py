"""The Fleet page and the server's metrics, with real bridges behind `orderwire up`."""

import re
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.monitoring import Scrape, free_address, until
from broker_harness.persistent_topics import consume
from click.testing import CliRunner
from confluent_kafka import Consumer, TopicPartition
from playwright.sync_api import expect
from polling import DEADLINE_S
from web_harness.console import chromium, console, serving

from orderwire.cli.main import main
from orderwire.pipeline import Lake, find_gaps
from orderwire.records.ingest_groups import GROUP_PREFIX, IngestHeartbeat
from orderwire_lab.chaos.wires import Wires

pytestmark = pytest.mark.needs("mosquitto")


ROOT = Path(__file__).parents[3]
REFERENCE = (ROOT / "docs/reference/metrics.md").read_text()
RULES = (ROOT / "src/orderwire/cli/init/prometheus/fleet-rules.yml").read_text()
INGEST = """
import sys
from lake_harness.inline_spark import inline_spark
from orderwire.pipeline import Lake, TopicSource, ingest_fleet

source, lake = TopicSource(bootstrap=sys.argv[1]), Lake(sys.argv[2])
ingest_fleet(inline_spark(), source, lake, topics="fleet/**", interval_s=1)
"""
expect.set_options(timeout=DEADLINE_S * 1_000)


class Site:
    """A server, and robots that each bridge their part of one MQTT server."""

    def __init__(self, stack, folder, *options):
        self.stack, self.folder = stack, folder
        self.mqtt = Mosquitto(stack, folder)
        local = "--listen=127.0.0.1:0", "--http=127.0.0.1:0", f"--data={folder / 'up'}"
        self.up = stack.enter_context(serving("up", *local, *options))

    def robot(self, name, *options):
        recording = f"--prefix=fleet/{name}", "--kafka-topic=fleet", "--durability=persistent"
        own = f"--in={name}/#", f"--spool={self.folder / name}", "--record-mib=1"
        options = options or [f"--address={self.up['address']}"]
        arguments = "mqtt", f"--url={self.mqtt.url}", *recording, *own, *options
        return Bridge(self.stack, self.folder, *arguments).wait_for("connected to")

    def lose(self, topic):
        """Publish a message that is too large for the log."""
        (large := self.folder / "large").write_bytes(bytes(2 << 20))
        self.mqtt.publish(topic, "-f", large)

    def metric(self, name, **labels):
        return Scrape(self.up["http"])(f"fleet_{name}", **labels)

    def retire(self, *arguments):
        server = f"--bootstrap={self.up['address']}"
        return CliRunner().invoke(main, ["fleet", "retire", *arguments, server])


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))  # `up` then starts no ZooKeeper
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as entered:
        yield entered


def test_the_server_exports_each_documented_metric_until_its_subject_is_retired(stack, tmp_path):
    site = Site(stack, tmp_path, "--no-web")
    robot, began = site.robot("r1"), time.time()
    site.mqtt.publish("r1/heat", lines=range(30))
    site.lose("r1/camera")
    until(lambda: Scrape(site.up["http"])("partition_high_watermark", topic="fleet") == 30)
    heartbeat = IngestHeartbeat(1, 1, 1, int(began - 1_000) * 1_000, 0, "running").encode()
    settings = {"bootstrap.servers": site.up["address"], "group.id": f"{GROUP_PREFIX}/lake/t"}
    with Consumer(settings) as ingest:
        ingest.commit(offsets=[TopicPartition("fleet", 0, 12, heartbeat)], asynchronous=False)
    wanted = {
        "samples_total": 30,
        "lost_samples_total": 1,
        "source_up": 1,
        "ingest_lag_records": 18,
    }
    until(lambda: {name: site.metric(name) for name in wanted} == wanted)
    until(lambda: site.metric("clock_offset_seconds") is not None)
    assert site.metric("lost_samples_by_reason_total", source="fleet/r1", reason="too_large") == 1
    assert site.metric("ingest_state", ingest="/lake/t", state="dead") == 1
    assert site.metric("ingest_lag_seconds") >= 1_000
    exported = {each.name for family in Scrape(site.up["http"]).families for each in family.samples}
    documented = re.findall(r"(?:`|orderwire_)(fleet_\w+)", REFERENCE + RULES)
    named = {f"orderwire_{name}" for name in documented}
    named.discard("orderwire_fleet_certificate_expiry_timestamp_seconds")  # only with TLS
    assert named == {name for name in exported if name.startswith("orderwire_fleet_")}

    robot.stop()
    assert "knows no source 'fleet/r9'" in site.retire("fleet/r9").stderr
    assert "knows no ingest '/lake/u'" in site.retire("--ingest", "/lake/u").stderr
    assert site.retire("fleet/r1").exit_code == site.retire("--ingest", "/lake/t").exit_code == 0
    (marker,) = consume(site.up["address"], "_orderwire_retired")
    assert (marker.key(), marker.value()) == (b"fleet/r1", b"\x01")  # version 1
    wanted = {"readable": 1, "source_state": None, "ingest_state": None}
    until(lambda: {name: site.metric(name) for name in wanted} == wanted)


@pytest.mark.needs("chromium")
def test_an_outage_a_restart_and_a_killed_ingest_in_the_browser(stack, tmp_path):
    def cell(heading, name, column):
        card = page.locator("section", has=page.get_by_role("heading", name=heading, exact=True))
        return card.locator("tr", has_text=name).locator(f"td[data-label='{column}']")

    wires = stack.enter_context(closing(Wires()))
    uplink = wires.forward("uplink", listen := free_address())
    listener = f"--listener=name=field,listen={listen},advertise={uplink}"
    site = Site(stack, tmp_path, "--web=127.0.0.1:0", f"--broker-option={listener}")
    site.robot("r1")
    site.robot("r2", f"--brokers={uplink}")
    third = site.robot("r3")
    command = [sys.executable, "-c", INGEST, site.up["address"], tmp_path / "lake"]
    ingest = stack.enter_context(subprocess.Popen(command, cwd=ROOT / "tests/support"))
    stack.callback(ingest.kill)
    for name in ("r1", "r2", "r3"):
        site.mqtt.publish(f"{name}/heat", lines=range(30))
    site.lose("r1/camera")
    page = stack.enter_context(chromium()).new_page()
    page.goto(site.up["web"] + "#traffic")
    expect(cell("Writers and readers", "fleet/r1/r1/**", "Total")).to_have_text("30")
    participant = cell("Writers and readers", "fleet/r1/r1/**", "Participant").text_content()
    expect(cell("Participants", participant, "Dropped")).to_contain_text("1 too_large")
    page.get_by_role("link", name="Fleet", exact=True).click()
    expect(cell("Sources", "fleet/", "Total")).to_have_text(["30"] * 3)
    expect(cell("Sources", "fleet/", "State")).to_have_text(["online"] * 3)
    until(lambda: Scrape(site.up["http"])("partition_high_watermark", topic="fleet") == 90)
    until(lambda: Scrape(site.up["http"])("consumer_lag", topic="fleet") == 0)
    expect(cell("Ingests", "lake", "State")).to_have_text("running")
    until(lambda: any(gap.state == "lost" for gap in find_gaps(Lake(tmp_path / "lake")).gaps))

    ingest.kill()
    site.lose("r2/lidar")  # an idle robot would be missed only after a minute
    until(lambda: site.metric("lost_samples_total", source="fleet/r2"))
    wires.cut("uplink")
    third.kill()
    site.robot("r3")
    for name in ("r1", "r2", "r3"):
        site.mqtt.publish(f"{name}/heat", lines=range(5))
    site.lose("r2/camera")
    expect(cell("Sources", "fleet/r2", "State")).to_contain_text("offline")
    assert site.metric("backlog_age_seconds", source="fleet/r2") > 5
    with console(f"--brokers={site.up['brokers']}", f"--lake={tmp_path / 'lake'}") as restarted:
        page.goto(restarted.url + "#fleet")
        expect(cell("Sources", "fleet/", "State")).to_contain_text(["offline", "online", "online"])
        expect(cell("Sources", "fleet/", "Total")).to_have_text(["30", "35", "35"])
        expect(cell("Losses", "killed", "Source")).to_have_text("fleet/r3")
        expect(cell("Ingests", "lake", "State")).to_contain_text("dead")
        expect(cell("Ingests", "lake", "Lag in records")).to_have_text("10")
        expect(cell("Unexplained gaps in the lake", "fleet/r1", "Lost samples")).to_have_text("1")
        wires.heal()
        expect(cell("Sources", "fleet/", "Total")).to_have_text(["35"] * 3)
        expect(cell("Losses", "fleet/r2/r2/camera", "Samples")).to_have_text("1")
        page.get_by_role("link", name="Consumers").click()
        expect(page.locator(".tile", has_text="Total lag").locator("strong")).to_have_text("15")
