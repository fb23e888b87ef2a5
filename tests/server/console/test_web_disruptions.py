"""Open pages while the console, a broker, the MQTT server or a bridge fails and returns."""

from contextlib import ExitStack, contextmanager

import psutil
import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import produce
from certificates import Authority
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from loopback import free_members
from playwright.sync_api import expect
from polling import DEADLINE_S
from process_harness.servers import serving
from web_harness.console import Api, console
from web_harness.pages import card

from orderwire import Fifo, Persistent, Topic
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = pytest.mark.needs("chromium")
LOOPBACK = "--listen=127.0.0.1:0", "--web=127.0.0.1:0"


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as entered:
        yield entered


@contextmanager
def frozen(argument):
    """Suspend the only process that has this argument, which names a folder of the test."""
    running = psutil.process_iter(["cmdline"])  # which is None for a process that has ended
    (process,) = (each for each in running if argument in (each.info["cmdline"] or ()))
    process.suspend()
    try:
        yield
    finally:
        process.resume()


def values(page):
    return page.locator("summary > :nth-child(5)")


def test_open_pages_outlast_a_restart_of_the_console(page, stack, tmp_path):
    broker = stack.enter_context(BrokerProcess.start(tmp_path)).address
    web = "web", f"--listen={free_members('web')['web']}", f"--brokers={broker}"
    produce(broker, "log", [{"value": b"before"}])
    with serving(*web) as served:
        page.goto(served["url"] + "#messages?topic=log")
        page.locator("summary").click()
        expect(page.locator("#age")).to_contain_text("Updated")
        page.locator("pre").select_text()
        produce(broker, "log", [{"value": b"meanwhile"}])
        expect(values(page)).to_have_text(["before", "meanwhile"])
        assert page.evaluate("getSelection().toString()").strip() == "before"
        page.get_by_label("Contains text").fill("typed")
    expect(page.locator("#notice")).to_contain_text("The console is not responding")
    expect(page.locator("#live")).to_have_text("Out of date")
    expect(page.locator(".stale summary")).to_have_count(2)
    produce(broker, "log", [{"value": b"after"}])
    with serving(*web):
        expect(values(page)).to_have_text(["before", "meanwhile", "after"])
        expect(page.locator("#live")).to_have_text("Live")
        expect(page.locator("#notice")).to_be_empty()
        expect(page.locator("pre")).to_be_visible()
        expect(page.get_by_label("Contains text")).to_have_value("typed")
        expect(page.get_by_label("Contains text")).to_be_focused()


def test_failed_scripts_and_a_frozen_console_without_any_recording(page, tmp_path):
    with console(option := f"--audit={tmp_path}") as api:
        for script in ("static/fleet.js", "plotly.js"):
            page.route(api.url + script, lambda route: route.abort(), times=1)
        page.goto(api.url + "#traffic")
        expect(page.locator(".plot .main-svg").first).to_be_visible()
        page.get_by_role("link", name="Topology").click()
        expect(page.locator(".health h2")).to_have_text("Nothing is being recorded")
        with frozen(option):
            expect(page.locator("#notice")).to_contain_text("No response within")
            expect(page.locator(".health h2")).to_contain_text("unknown")
        expect(page.locator(".health h2")).to_have_text("Nothing is being recorded")
        expect(page.locator("#live")).to_have_text("Live")


@pytest.mark.needs("mosquitto")
def test_a_plants_first_page_and_its_followed_topics(page, stack, tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))  # `up` then starts no ZooKeeper
    mqtt = Mosquitto(stack, tmp_path)
    up = stack.enter_context(serving("up", *LOOPBACK, f"--data={tmp_path / 'up'}"))
    recording = "--in=#", "--kafka-topic=plant", "--durability=persistent"
    places = f"--url={mqtt.url}", f"--address={up['address']}", f"--spool={tmp_path / 'spool'}"
    bridge = Bridge(stack, tmp_path, "mqtt", *recording, *places).wait_for("connected to")
    page.goto(up["web"])
    expect(page.locator(".health h2")).to_have_text("The recording is healthy")

    mqtt.publish("plant/kessel haus", "-m", '{"bar":7.5}')
    for pattern in ("plant/*", "plant/%23"):
        page.goto(f"{up['web']}#messages?topic={pattern}&follow=1")
        expect(page.locator("summary > :first-child")).to_have_text(["plant/kessel haus"])
    mqtt.publish("plant/oven", "-m", "95")
    expect(values(page)).to_have_text(["95", '{ "bar": 7.5 }'])
    with Participant("ana", address=up["address"]) as ana:
        writer = ana.writer(Topic("lab/heat", Fifo()))
        page.get_by_label("Topic", exact=True).fill("lab/heat")
        page.get_by_role("button", name="Follow").click()
        expect(card(page, "lab/heat")).to_contain_text("Following the log")
        while not values(page).count():
            writer.write(b"volatile")
            page.wait_for_timeout(100)
    page.locator("summary").last.click()
    expect(page.locator(".feed")).to_contain_text("Paused")
    expect(card(page, "lab/heat")).not_to_contain_text("Following")

    page.get_by_role("link", name="Topology").click()
    mqtt.kill()
    expect(page.locator(".health")).to_contain_text("has lost its MQTT server")
    bridge.stop()
    expect(page.locator(".health")).to_contain_text("is stopped. Start its bridge.")
    expect(page.locator(".health h2")).to_have_text("The recording is interrupted")


def test_a_login_with_acls_is_not_told_that_all_is_well(page, stack, tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    cert, key = (ca := Authority(tmp_path, "plant")).issue("up")
    (users := tmp_path / "users").touch(0o600)
    users.write_text("guest=two\nroot=one\n")
    options = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca.ca}", f"--users={users}"]
    options += ["--broker-option=--authorize", "--broker-option=--super-user=User:root"]
    up = stack.enter_context(serving("up", *LOOPBACK, *options, f"--data={tmp_path / 'up'}"))
    root = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "root", "sasl.password": "one"}
    root |= {"security.protocol": "SASL_SSL", "ssl.ca.location": str(ca.ca)}
    secured = {"credentials": ca.credentials("ben"), "broker_config": root}
    ben = stack.enter_context(Participant("ben", address=up["address"], **secured))
    for name in ("open", "closed"):
        ben.writer(Topic(f"kept/{name}", Fifo(), durability=Persistent())).write(name.encode())
    ben.flush()
    admin = AdminClient({"bootstrap.servers": up["address"], **root})
    for name, operation in (("open", AclOperation.READ), ("closed", AclOperation.DESCRIBE)):
        topic = ResourceType.TOPIC, f"kept.{name}", ResourcePatternType.LITERAL
        grant = AclBinding(*topic, "User:guest", "*", operation, AclPermissionType.ALLOW)
        admin.create_acls([grant])[grant].result(DEADLINE_S)
    del admin

    page.set_extra_http_headers(Api(up["web"], "guest:two").headers)
    page.goto(up["web"])
    expect(page.locator(".health")).to_contain_text("your permissions")
    expect(page.locator(".health h2")).to_have_text("The state of the recording is unknown")
    page.goto(up["web"] + "#messages?topic=kept/%23&follow=1")
    expect(values(page)).to_have_text(["open"])
    expect(card(page, "kept/#")).to_contain_text("You may not read kept.closed")
    expect(card(page, "kept/#")).to_contain_text("Not following the writers")
    page.goto(up["web"] + "#messages?topic=kept/closed")
    expect(page.get_by_role("alert")).to_contain_text("authorization failed")
    page.set_extra_http_headers(Api(up["web"], "root:one").headers)
    expect(values(page)).to_have_text(["closed"])
    page.get_by_role("link", name="Topology").click()
    expect(page.locator(".health h2")).to_have_text("The recording is healthy")


def test_the_first_page_shows_the_loss_of_one_broker_of_three(page, stack, tmp_path):
    up = stack.enter_context(serving("up", *LOOPBACK, "--replicas=3", f"--data={tmp_path}"))
    admin = AdminClient({"bootstrap.servers": up["brokers"], "log_level": 0})
    admin.create_topics([NewTopic("log", 3, 3)])["log"].result(DEADLINE_S)
    del admin
    Api(up["web"]).rows("cluster/partitions", topic="log")
    page.goto(up["web"])
    expect(page.locator(".health h2")).to_have_text("Nothing is being recorded")
    with frozen(f"--data={tmp_path}/broker-2"):
        expect(page.locator(".health")).to_contain_text(
            "Only 2 of 3 brokers are up. Start broker 2"
        )
        page.locator(".health li", has_text="Only 2").get_by_role("link").click()
        expect(card(page, "Brokers").locator("td[data-label=State]")).to_have_text(
            ["up", "up", "down"]
        )
