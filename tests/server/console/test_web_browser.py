"""Every view of the console in headless Chromium, against real participants and a real broker."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest
from broker_harness.persistent_topics import produce
from confluent_kafka import Consumer, Producer, TopicPartition
from loopback import free_members
from playwright.sync_api import expect
from polling import DEADLINE_S
from web_harness.console import console, console_in_a_thread
from web_harness.pages import MARKUP, card

from orderwire import DeltaCausal, Fifo, Persistent, Topic, Trace, Unordered
from orderwire.server.broker import BrokerProcess
from orderwire.server.console import messages
from orderwire.sync import Participant
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

pytestmark = pytest.mark.needs("chromium")

VIEWS = ("topology", "traffic", "brokers", "consumers", "messages?topic=log", "audit")
VIEWS += ("messages", "brokers?topic=log")


def trace_a_message(broker, run):
    trace = Trace(run=run, brokers=broker, topic="trace")
    with Participant("traced", domain="traced", trace=trace) as traced:
        reader = traced.reader(Topic("t", Fifo()))
        traced.writer(Topic("t", Fifo())).write(b"x")
        reader.take(DEADLINE_S)


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    faults = SyntheticFaults(delayed=0.05, vanished=0.01)
    settings = SyntheticSettings(events=1_000, members=5, run_id=MARKUP, faults=faults)
    pq.write_table(synthetic_table(settings), folder / "trace.parquet")
    with ExitStack() as stack:
        broker = stack.enter_context(BrokerProcess.start(folder / "broker")).address
        producer = Producer({"bootstrap.servers": broker})
        for number in range(30):
            producer.produce("log", f"{MARKUP}{number}", MARKUP, 0, headers={MARKUP: b"\x00A"})
        assert producer.flush(DEADLINE_S) == 0
        with Consumer({"bootstrap.servers": broker, "group.id": MARKUP}) as consumer:
            consumer.commit(offsets=[TopicPartition("log", 0, 13)], asynchronous=False)
        trace_a_message(broker, "first")
        ana, ben = (stack.enter_context(Participant(name)) for name in ("ana", MARKUP))
        for number in range(12):
            ana.writer(Topic(f"{MARKUP}/{number}", Fifo(domain=MARKUP)))
        ben.reader(Topic(f"{MARKUP}/7", Unordered()))
        api = stack.enter_context(console(f"--brokers={broker}", f"--audit={folder}/trace.parquet"))
        yield SimpleNamespace(url=api.url, ana=ana, broker=broker)


def is_cut(cell):
    return cell.evaluate("cell => cell.scrollWidth > cell.clientWidth")


def test_the_graph_is_live_paged_and_explains_mismatches(page, system):
    page.goto(system.url)
    graph = card(page, "Participants and topics")
    expect(graph.locator(".topic")).to_have_count(10)
    expect(graph.locator(".edge.mismatch title")).to_contain_text(f"Fifo(domain='{MARKUP}')")
    expect(card(page, "QoS mismatches")).to_contain_text("the reader requests Unordered")
    graph.get_by_role("button", name="Next").click()
    expect(graph.locator(".topic")).to_have_count(2)
    graph.get_by_placeholder("Filter").fill("new")
    expect(graph).to_contain_text("No matches")
    system.ana.writer(Topic("new", Fifo())).write_many([b"x"] * 42)
    graph.locator(".topic").click()
    expect(card(page, "Writers and readers").locator("td[data-label=Total]")).to_have_text("42")


def test_charts_and_lag(page, system):
    page.goto(system.url + "#traffic")
    expect(page.locator(".plot .scatterlayer")).to_have_count(4)
    expect(page.locator(".plot .js-line").first).to_be_attached()
    expect(page.locator(".plot .main-svg").first).to_have_css("position", "absolute")
    expect(card(page, "Participants")).to_contain_text(MARKUP)
    page.get_by_role("link", name="Consumers").click()
    page.get_by_role("link", name=MARKUP).click()
    expect(card(page, "Lag by partition").locator("td[data-label=Lag]")).to_have_text("17")
    page.get_by_role("link", name="log", exact=True).click()
    expect(page.locator("summary").first).to_contain_text(f"{MARKUP}13")


def test_the_message_browser(page, system):
    page.goto(system.url + "#messages")
    page.get_by_role("link", name="log", exact=True).click()
    expect(page.locator("summary")).to_have_count(25)
    page.get_by_role("button", name="Older").click()
    expect(page.locator("summary")).to_have_count(5)
    page.get_by_label("Start at").select_option("offset")
    page.locator("input[name=offset]").fill("29")
    page.get_by_role("button", name="Read").click()
    expect(page.locator("summary")).to_have_count(1)
    page.locator("summary").click()
    expect(page.locator("dl")).to_contain_text(f"Header {MARKUP}0000  00 41")
    expect(page.locator("pre").last).to_have_text(f"{MARKUP}29")


def test_a_volatile_topic_is_followed_from_the_topology(page, system):
    writer = system.ana.writer(Topic(f"{MARKUP}/heat", Fifo()))
    page.goto(system.url)
    card(page, "Participants and topics").get_by_placeholder("Filter").fill("heat")
    expect(page.locator(".graph .topic")).to_have_count(1)
    expect(page.locator(".graph .topic")).to_contain_text("Volatile")
    page.get_by_label(f"Messages of {MARKUP}/heat").click()
    page.get_by_label("Key equals").fill("boiler")
    page.get_by_role("button", name="Follow").click()
    expect(page.get_by_text("The brokers store no topic")).to_be_visible()
    expect(card(page, f"{MARKUP}/heat")).to_contain_text("0 shown")
    while not page.locator("summary").count():
        writer.write(b"other", key="pump")
        writer.write(b'{"note":"%s"}' % MARKUP.encode(), key="boiler")
        page.wait_for_timeout(100)
    page.locator("summary").last.click()
    assert not is_cut(page.locator("summary > span", has_text=f"{MARKUP}/heat").last)
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    assert page.locator("pre").nth(1).text_content() == f'{{\n  "note": "{MARKUP}"\n}}'
    expect(page.locator("summary", has_text="other")).to_have_count(0)
    writer.close()


def test_a_followed_pattern_shows_persistent_and_volatile_topics(page, system):
    with (
        Participant("monitor", brokers=system.broker, restarted=False) as monitor,
        console(f"--brokers={system.broker}") as api,
    ):
        monitor.writer(Topic("plant/alarms", Fifo(), durability=Persistent())).write(b"1")
        page.goto(api.url + "#messages?topic=plant/**&follow=1")
        topics = page.locator("summary > :first-child")
        expect(topics).to_have_text(["plant/alarms"])
        monitor.writer(Topic("plant/added", Fifo(), durability=Persistent())).write(b"2")
        expect(topics).to_have_text(["plant/added", "plant/alarms"])
        volatile = monitor.writer(Topic("plant/heat", Fifo()))
        while topics.count() == 2:
            volatile.write(b"3")
            page.wait_for_timeout(100)
        assert set(topics.all_text_contents()) == {"plant/heat", "plant/added", "plant/alarms"}


def test_a_search_continues_by_itself_and_says_that_it_is_unfinished(page, system, monkeypatch):
    records = [{"value": b'{"bar":%d.5}' % number} for number in range(200)]
    produce(system.broker, "pressure", records)
    monkeypatch.setattr(messages, "SEARCH_S", 0)  # each request then reads 25 offsets
    held = []
    with console_in_a_thread(system.broker) as url:
        page.route("**/api/messages?*start=before*", lambda route: held.append(route), times=1)
        page.goto(url + '#messages?topic=pressure&q="bar": 7.5')
        expect(page.locator(".banner")).to_contain_text("25 of 200 offsets")
        expect(page.get_by_text("No messages")).to_have_count(0)
        while not held:
            page.wait_for_timeout(20)
        held[0].continue_()
        expect(page.locator("summary")).to_contain_text(['{ "bar": 7.5 }'])
        expect(page.locator(".banner")).to_have_count(0)
        page.goto("about:blank")


def test_numbers_keep_the_digits_that_distinguish_them(page, system):
    page.goto(system.url)
    script = "async cases => { const { number } = await import('./static/elements.js');"
    script += "return cases.map(([value, ...others]) => number(value, others)); }"
    cases = {
        (12345.805123, 12345.62, 12346.05): "12,345.805",
        (48.137195,): "48.137195",
        (0.1 + 0.2,): "0.3",
        (100 / 3, 0, 100): "33.3333",
        (123456789012, 0): "123,456,789,012",
        (3.4028235e38,): "3.4028235e38",
        (-1.5e-9,): "-1.5e-9",
    }
    assert page.evaluate(script, [*map(list, cases)]) == list(cases.values())


def test_a_followed_persistent_message_leads_to_its_causes_and_effects(page, system):
    order = DeltaCausal(lifetime_ms=60_000)
    asked, answered = (Topic(f"{MARKUP}/{end}", order, durability=Persistent()) for end in "qa")
    options = {"domain": "causal", "brokers": system.broker, "restarted": False}
    with Participant(MARKUP, **options) as first, Participant("eve", **options) as second:
        writer, reader = first.writer(asked), second.reader(asked, start="earliest")
        writer.write(b"earlier")
        writer.flush()
        page.goto(system.url + "#messages")
        page.get_by_label("Topic", exact=True).fill(asked.name)
        page.get_by_role("button", name="Follow").click()
        expect(page.locator("summary")).to_have_count(1)
        writer.write(MARKUP.encode())
        assert [reader.take(DEADLINE_S).data for _ in range(2)][1] == MARKUP.encode()
        second.writer(answered).write(b"because")
    expect(page.locator("summary")).to_have_count(2)
    page.locator("summary").first.click()
    expect(page.locator("dl")).to_contain_text(f"Writer{MARKUP}Partition / offset0 / 1 in")
    expect(page.locator("dl")).to_contain_text("Sequence2")
    page.set_viewport_size({"width": 390, "height": 800})
    page.get_by_role("link", name="Show causes and effects").click()
    expect(page.locator(".event samp")).to_have_text(["earlier", MARKUP, "because"])
    expect(card(page, "Causes and effects")).to_contain_text("Only persistent topics are shown")
    expect(page.locator(".spacetime .lane")).to_have_count(2)
    expect(page.locator(".spacetime .arrow")).to_have_count(2)
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.locator(".event.effect a").click()
    expect(page.locator(".event samp")).to_have_text([MARKUP, "because"])


def test_a_field_of_a_name_in_a_shared_kafka_topic_is_charted(page, system):
    name, field = f"site/{MARKUP}", f'pose["{MARKUP}"]'
    topic = Topic("site/**", Fifo(), durability=Persistent(kafka_topic="site"))
    with Participant("site", domain="site", brokers=system.broker, restarted=False) as site:
        writer = site.writer(topic)
        for number in range(40):
            writer.write(json.dumps({"pose": {MARKUP: number}}).encode(), key=name)
            writer.write(b"21.5", key="site/heat")
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(system.url + "#messages?topic=site")
    assert not is_cut(page.locator("summary > span", has_text=name).first)
    page.get_by_role("link", name=name).click()
    expect(card(page, name).locator("summary")).to_have_count(25)
    page.get_by_label("Field").select_option(field)
    expect(page.locator(".series .point")).to_have_count(40)
    assert page.locator(".series").evaluate("plot => plot.data[0].y") == list(range(40))
    expect(page.locator(".legend")).to_have_text(name)
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    card(page, name).get_by_role("button", name="Older").click()
    expect(page.locator(".series .point")).to_have_count(15)


def test_the_fleet_page_shows_a_participant_and_its_name_as_text(page, system, tmp_path):
    name = f"robot{MARKUP}"
    with Participant(name, domain="fleet", brokers=system.broker, spool=tmp_path) as robot:
        robot.writer(Topic("odom", Fifo(), durability=Persistent())).write_many([b"x"] * 42)
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(system.url + "#fleet")
    page.get_by_role("link", name=name).click()
    expect(page.locator("td[data-label=Total]")).to_have_text(["42"])
    expect(page.locator("td[data-label=State]")).to_contain_text("finished")
    expect(card(page, "Losses")).to_contain_text("No reported losses")
    assert page.evaluate("document.documentElement.scrollWidth") == 390


def test_each_violation_has_a_diagram(page, system):
    page.goto(system.url + "#audit")
    expect(page.locator(".tile").first).to_contain_text("INVALID")
    for title, text in (
        ("integrity", "nor reported it lost"),
        ("causal order", "delivered message"),
    ):
        page.locator("tr", has_text=title).get_by_role("button").click()
        expect(page.locator(".violation h3").first).to_contain_text(text)
        for violation in page.locator(".violation").all():
            expect(violation.locator("img")).not_to_have_js_property("naturalWidth", 0)
    page.get_by_label("Trace topic").fill("trace")
    page.get_by_role("button", name="Audit", exact=True).click()
    expect(card(page, "trace").locator("tr", has_text="FIFO order")).to_contain_text("VALID")
    expect(page.locator(".violation")).to_have_count(0)
    runs = page.locator(".tile", has_text="Runs").locator("strong")
    expect(runs).to_have_text("2")
    trace_a_message(system.broker, "second")
    expect(runs).to_have_text("4")
    expect(page.locator(".banner")).to_have_count(0)


def test_no_view_overflows_a_phone(page, system):
    page.set_viewport_size({"width": 390, "height": 800})
    for view in VIEWS:
        page.goto("about:blank")
        page.goto(f"{system.url}#{view}")
        expect(page.locator("td, summary").first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 390, view


def test_error_states_and_recovery(page, tmp_path):
    ports = free_members("broker", "discovery")
    with console(f"--brokers={ports['broker']}", f"--bootstrap={ports['discovery']}") as api:
        page.goto(api.url)
        expect(page.locator(".error")).to_contain_text("Discovery is unavailable")
        page.get_by_role("link", name="Tables").click()
        expect(page.get_by_role("heading", name="No lake")).to_be_visible()
        page.get_by_role("link", name="Brokers").click()
        expect(page.locator(".error")).to_contain_text("Connection refused")
        with BrokerProcess.start(tmp_path, listen=ports["broker"]):
            expect(card(page, "Topics")).to_contain_text("No topics")
            expect(page.locator(".error")).to_be_hidden()
        expect(page.locator(".error")).to_contain_text("The brokers are unavailable")
    expect(page.locator(".error")).to_contain_text("The console is not responding")
