"""`orderwire bridge mqtt` with Mosquitto."""

import asyncio
import contextlib
import hashlib
import os
import queue
import signal
import socket
import socketserver
import subprocess
import threading
import time
import urllib.error
import urllib.request
from functools import partial

import pytest
from bridge_harness.processes import Bridge, Mosquitto, program
from broker_harness.persistent_topics import administer, asynchronous, consume, produce
from certificates import Authority
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S
from registry_harness import sparkplug
from view_cluster import until

from orderwire import DeltaCausal, Fifo, Persistent, Topic, TransientLocal
from orderwire.recorder.mqtt.connection import KEEPALIVE_S, MqttConnection, MqttServer, Protocol
from orderwire.records.names import kafka_name
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant
from orderwire_lab.chaos.processes import suspended

BOTH = pytest.mark.parametrize("protocol", ["5", "3.1.1"])


@pytest.fixture
def server(stack, tmp_path):
    return Mosquitto(stack, tmp_path)


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """A broker for the tests that do not kill it."""
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker


@pytest.fixture
def bridge(stack, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def start(url, *options, **more):
        return Bridge(stack, tmp_path, "mqtt", "--url", url, *options, **more)

    return start


@pytest.fixture
def ana(stack):
    return stack.enter_context(Participant("ana"))


def subscribe(stack, server, topic_filter):
    """Return a function that takes the next message of an MQTT 5 client."""
    from paho.mqtt import client as paho

    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    events = queue.Queue()
    client.on_message = client.on_subscribe = lambda _client, _data, event, *_: events.put(event)
    client.connect("127.0.0.1", server.port)
    client.subscribe(topic_filter, 1)
    client.loop_start()
    stack.callback(client.loop_stop)
    stack.callback(client.disconnect)
    take = partial(events.get, timeout=DEADLINE_S)
    take()
    return take


def payloads(reader, count):
    return [reader.take(DEADLINE_S).data for _ in range(count)]


def persistently(log):
    return "--durability=persistent", "--no-spool", f"--brokers={log.address}"


def values(log, topic):
    return [record.value().decode() for record in consume(log.address, kafka_name(topic))]


def readiness(running):
    try:
        response = urllib.request.urlopen(f"http://{running.http}/readyz", timeout=DEADLINE_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


def leave_session(server, client_id, topic_filter, qos=1):
    """Subscribe without an identifier and disconnect, as release 0.3.0 does."""
    command = [program("mosquitto_sub"), "-h", "127.0.0.1", "-p", server.port, "-V", 5, "-c", "-E"]
    command += ["-i", client_id, "-t", topic_filter, "-q", qos]
    subprocess.run([*map(str, command)], check=True, timeout=DEADLINE_S)


@pytest.mark.needs("mosquitto")
def test_names_and_properties_carry_over_both_ways(stack, server, bridge, ana):
    reader = ana.reader("**", order=Fifo(), own=False)
    running = bridge(server.url, "--in=#", "--in=+/b", "--out=cmd/**").wait_for("connected to")
    server.publish("a/b", "-m", 1, "-V", 5, "-D", "publish", "user-property", "unit", "bar")
    sample = reader.take(DEADLINE_S)
    assert (sample.topic, sample.data, sample.headers["unit"]) == ("a/b", b"1", b"bar")
    server.publish("/hall 1/küche", "-m", 2)
    assert reader.take(DEADLINE_S).topic == "%/hall%201/küche"
    server.publish("x" * 300, "-m", 3)
    assert reader.take(DEADLINE_S).headers["mqtt-topic"] == b"x" * 300

    bom = "\ufeffHall 1"  # legal, but paho refuses it
    properties = ["user-property", bom, bom], ["content-type", bom], ["response-topic", bom]
    properties += ["correlation-data", "7"], ["message-expiry-interval", 600]
    server.publish("a", "-m", 4, "-V", 5, *(x for p in properties for x in ("-D", "publish", *p)))
    headers = reader.take(DEADLINE_S).headers
    assert {headers[n] for n in (bom, "mqtt-content-type", "mqtt-response-topic")} == {bom.encode()}
    assert headers["mqtt-correlation-data"] == b"7"

    take = subscribe(stack, server, "cmd/#")
    writer = ana.writer(Topic("cmd/valve%207", Fifo()))
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write(b"open", key="k", headers={"by": "ana", bom: bom})
    message = take()
    assert (message.topic, message.payload) == ("cmd/valve 7", b"open")
    assert {("by", "ana"), ("orderwire-key", "k")} < set(message.properties.UserProperty)
    assert running.stop() == 0
    assert "4 forwarded in, 1 forwarded out" in running.log


@pytest.mark.needs("mosquitto")
@BOTH
def test_retained_messages_are_last_values(stack, server, bridge, ana, protocol):
    server.publish("in/before", "-r", "-m", "old")
    ana.writer(Topic("out/mode", Fifo(), durability=TransientLocal())).write(b"auto")
    live = ana.reader("in/*", order=Fifo(), durability=TransientLocal())
    running = bridge(server.url, "--in=in/*", "--out=out/*", "--protocol", protocol)
    assert live.take(DEADLINE_S).data == b"old"
    server.publish("in/during", "-r", "-m", "kept")
    server.publish("in/during", "-m", "passing")
    server.publish("in/before", "-r", "-n")
    assert payloads(live, 3) == [b"kept", b"passing", b""]
    late = ana.reader("in/*", order=Fifo(), durability=TransientLocal())
    assert late.take(DEADLINE_S).data == b"kept"
    server.publish("in/during", "-m", "end")
    assert late.take(DEADLINE_S).data == b"end"
    until(lambda: running.count("out") == 1)
    message = subscribe(stack, server, "out/#")()
    assert (message.payload, message.retain) == (b"auto", True)


def without_extensions(stack, server):
    """Return the URL of a proxy that refuses every CONNECT but that of plain MQTT 3.1.1."""

    def copy(source, target):
        with source, contextlib.suppress(OSError):
            while data := source.recv(65_536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            if self.request.recv(9, socket.MSG_PEEK | socket.MSG_WAITALL)[8] != 4:
                self.request.recv(65_536)
                self.request.sendall(b"\x20\x02\x00\x01")
                return
            upstream = socket.create_connection(("127.0.0.1", server.port))
            threading.Thread(target=copy, args=[upstream, self.request], daemon=True).start()
            copy(self.request, upstream)

    proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
    stack.callback(proxy.server_close)
    stack.callback(proxy.shutdown)
    return f"mqtt://127.0.0.1:{proxy.server_address[1]}"


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("protocol", ["5", "3.1.1", "auto"])
def test_overlapping_patterns_and_two_bridges_do_not_loop(stack, server, bridge, ana, protocol):
    url = without_extensions(stack, server) if protocol == "auto" else server.url
    reader, writer = ana.reader("a", order=Fifo()), ana.writer(Topic("a", Fifo()))
    take = subscribe(stack, server, "#")
    options = url, "--in=**", "--out=**", "--protocol", protocol
    one = bridge(*options).wait_for("connected to")
    writer.wait_matched(2, DEADLINE_S)
    writer.write(b"out")
    assert take().payload == b"out"
    server.publish("a", "-m", "in")
    assert (payloads(reader, 2), take().payload) == ([b"out", b"in"], b"in")

    other = bridge(*options).wait_for("connected to")
    writer.wait_matched(3, DEADLINE_S)
    server.publish("a", "-m", "twice")
    assert (payloads(reader, 2), take().payload) == ([b"twice"] * 2, b"twice")
    until(lambda: one.count("out", "looped") and other.count("out", "looped"))
    writer.write(b"last")
    assert [take().payload, take().payload] == [b"last"] * 2
    server.publish("a", "-m", "end")
    seen = [b""]
    while seen.count(b"end") < 2:
        seen += payloads(reader, 1)
    assert take().payload == b"end"
    # In bridge mode, `other` may take the equal publication of `one` for its own first echo.
    assert seen.count(b"last") in {"5": [1], "3.1.1": [2, 3], "auto": [3]}[protocol]
    assert (one.stop(), other.stop()) == (0, 0)
    assert "2 forwarded out" in one.log
    assert "1 forwarded out" in other.log


@pytest.mark.needs("mosquitto")
@BOTH
def test_a_sample_that_the_server_refuses_does_not_block_later_ones(
    stack, tmp_path, bridge, ana, protocol
):
    server = Mosquitto(stack, tmp_path, "allow_anonymous true", "max_packet_size 1000")
    take, writer = subscribe(stack, server, "a"), ana.writer(Topic("a", Fifo()))
    running = bridge(server.url, "--out=a", "--protocol", protocol)
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write_many([bytes(2_000), b"small"])
    assert take().payload == b"small"
    assert running.stop() == 1
    assert "1 forwarded out, 1 dropped out" in running.log


@pytest.mark.needs("mosquitto")
def test_an_oversized_command_is_one_refusal(stack, tmp_path, bridge, ana):
    settings = "allow_anonymous true", "message_size_limit 1000"
    server = Mosquitto(stack, tmp_path, *settings, queued=1_000)
    writer, running = ana.writer(Topic("a", Fifo())), bridge(server.url, "--out=a")
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write_many([bytes(2_000), *[b"small"] * 15])
    until(lambda: running.count("out") >= 15)
    assert running.stop() == 1
    assert "15 forwarded out, 1 dropped out (refused)" in running.log
    assert running.log.count("connected to") == 1


@pytest.mark.needs("mosquitto")
def test_tls_and_password(stack, tmp_path, bridge, ana):
    authority = Authority(tmp_path, "mqtt")
    cert, key = authority.issue("server")
    users = tmp_path / "users"
    subprocess.run([program("mosquitto_passwd"), "-b", "-c", users, "ana", "sesame"], check=True)
    settings = f"certfile {cert}", f"keyfile {key}", f"password_file {users}"
    server = Mosquitto(stack, tmp_path, *settings)
    (tmp_path / "password").write_text("sesame\r\n")
    url, ca = f"mqtts://ana@{server.address}", f"--mqtt-ca={authority.ca}"
    reader = ana.reader("a", order=Fifo())
    wrong = bridge(url, "--in=a", ca, env={"ORDERWIRE_MQTT_PASSWORD": "guess"})
    untrusted = bridge(url, "--in=a")
    bridge(url, "--in=a", ca, "--password-file", tmp_path / "password").wait_for("connected to")
    lines = [f"{n}" * (n % 50 * 100 + 1) for n in range(200)]
    server.publish("a", "--cafile", authority.ca, "-u", "ana", "-P", "sesame", lines=lines)
    assert payloads(reader, 200) == [line.encode() for line in lines]
    assert (wrong.process.wait(DEADLINE_S), untrusted.process.wait(DEADLINE_S)) == (1, 1)
    assert "login refused: Not authorized" in wrong.log
    assert "certificate verify failed" in untrusted.log


@pytest.mark.needs("mosquitto")
@BOTH
def test_nothing_acknowledged_is_lost_when_processes_are_killed(stack, tmp_path, bridge, protocol):
    server = Mosquitto(stack, tmp_path, durable=True)
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    options = "--in=a", *persistently(broker)
    start = partial(bridge, server.url, *options, f"--protocol={protocol}")

    def logged():
        return [int(record.value()) for record in consume(broker.address, "a")]

    running = start().wait_for("connected to")
    server.publish("a", lines=range(10))
    until(lambda: running.count("in") == 10)
    assert running.stop() == 0
    server.publish("a", lines=range(10, 20))  # waits in the session
    running = start().wait_for("connected to")
    until(lambda: len(logged()) >= 20)
    assert logged() == [*range(20)]

    # The bridge has these, but must not acknowledge them.
    os.kill(broker.pid, signal.SIGSTOP)
    server.publish("a", lines=range(20, 30))
    until(lambda: running.count("in") == 20)
    running.kill()
    broker.kill()
    running = start().wait_for("connected to")
    until(lambda: running.count("in") >= 10)
    server.kill()
    stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=broker.address, tied=True))
    server.start()
    server.publish("a", lines=range(30, 40))
    until(lambda: 39 in logged())
    assert [*dict.fromkeys(logged())] == [*range(40)]
    assert running.metric("connections_total", side="mqtt") == 2
    assert running.stop() == 0


@pytest.mark.needs("mosquitto")
def test_a_refused_message_that_delays_no_other_waits_for_the_fix(stack, log, server, bridge):
    compacted = NewTopic("keyed", 1, 1, config={"cleanup.policy": "compact"})
    administer(log.address, "create_topics", compacted)
    running = bridge(server.url, "--in=keyed", *persistently(log)).wait_for("connected to")
    server.publish("keyed", "-m", "no key")
    running.wait_for("requires key=", count=2)
    administer(log.address, "delete_topics", "keyed")
    ana = stack.enter_context(Participant("ana", brokers=log.address))
    assert ana.reader("keyed", order=Fifo(), start="earliest").take(DEADLINE_S).data == b"no key"
    assert running.stop() == 0
    assert values(log, "keyed") == ["no key"]


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(("protocol", "refused"), [("5", 1), ("3.1.1", 50)])
def test_a_refused_topic_neither_stops_nor_repeats_the_others(
    log, server, bridge, protocol, refused
):
    plant = f"plant{refused}"
    administer(log.address, "create_topics", NewTopic(f"{plant}_status", 1, 1))
    options = f"--in={plant}/#", f"--protocol={protocol}", *persistently(log)
    running = bridge(server.url, *options).wait_for("connected to")
    server.publish(f"{plant}/status", lines=range(refused))
    server.publish(f"{plant}/temp", lines=range(100))
    until(lambda: running.metric("dropped_messages_total") >= refused)
    until(lambda: running.count("in") >= 100 + refused)
    assert running.metric("connections_total") == 2  # one per side
    assert running.stop() == 1
    assert values(log, f"{plant}/temp") == [*map(str, range(100))]
    assert f" {refused} dropped in (not_logged)" in running.log


@pytest.mark.needs("mosquitto")
@BOTH
def test_a_session_survives_changes_of_the_patterns(log, server, bridge, protocol):
    a, b = f"a{protocol[0]}", f"b{protocol[0]}"
    digest = hashlib.sha256(repr((socket.gethostname(), [f"{a}/**"])).encode()).hexdigest()
    leave_session(server, f"orderwire{digest}"[:23], f"{a}/#")
    start = partial(bridge, server.url, f"--protocol={protocol}", *persistently(log))
    server.publish(f"{a}/x", lines=range(10))
    running = start(f"--in={a}/#", f"--in={b}/#").wait_for("resumed session")
    until(lambda: running.count("in") == 10)
    assert running.stop() == 0

    server.publish(f"{a}/x", lines=range(10, 20))
    server.publish(f"{b}/x", "-m", "queued")
    running = start(f"--in={a}/+").wait_for("resumed session")
    server.publish(f"{b}/x", "-m", "removed")
    server.publish(f"{a}/x", lines=range(20, 30))
    until(lambda: running.count("in") >= 21)
    assert running.stop() == 0
    assert values(log, f"{a}/x") == [*map(str, range(30))]
    assert values(log, f"{b}/x") == ["queued"]


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(("queued", "qos"), [(0, 1), (10, 2)])
def test_an_unknown_filter_in_the_session_causes_no_duplicates(server, bridge, ana, queued, qos):
    reader = ana.reader("plant/**", order=Fifo())
    leave_session(server, "site1", "plant/+/temp", qos)
    if queued:
        server.publish("plant/1/temp", "-q", qos, lines=["on"] * queued)
    running = bridge(server.url, "--in=plant/#", "--mqtt-client-id=site1")
    running.wait_for("resumed session")
    server.publish("plant/1/temp", lines=["on"] * 100)
    server.publish("plant/end", "-m", "end")
    while reader.take(DEADLINE_S).data != b"end":
        pass
    assert running.count("in") == queued + 101
    copies = running.count("in", "duplicate")
    server.publish("plant/1/temp", lines=["later", "end"])
    assert payloads(reader, 2) == [b"later", b"end"]
    assert running.count("in", "duplicate") == copies
    assert running.stop() == 0


@pytest.mark.needs("mosquitto")
def test_an_outage_of_the_log_is_reported_and_a_reconnection_repeats_nothing(log, server, bridge):
    from paho.mqtt import client as paho

    options = "--in=outage", "--mqtt-client-id=site1", *persistently(log)
    running = bridge(server.url, *options).wait_for("connected to")
    assert readiness(running) == "ok\n"
    with suspended(log.pid):
        server.publish("outage", lines=["on"] * 10)
        until(lambda: running.count("in") == 10)
        # Taking the session over ends the bridge's connection.
        other = paho.Client(
            paho.CallbackAPIVersion.VERSION2, "site1", clean_session=False, manual_ack=True
        )
        other.connect("127.0.0.1", server.port)
        running.wait_for("connected to", count=2)
        other.socket().close()
        until(lambda: "messages wait for the log" in readiness(running))
        running.wait_for("are not acknowledged; the server drops")
    server.publish("outage", "-m", "on")
    until(lambda: readiness(running) == "ok\n" and running.count("in") >= 11)
    assert running.stop() == 0
    assert values(log, "outage") == ["on"] * 11


@pytest.mark.needs("mosquitto")
@asynchronous
async def test_a_paused_connection_outlasts_the_keep_alive(server, monkeypatch):
    ahead_s = 0
    monkeypatch.setattr("paho.mqtt.client.time_func", lambda: time.monotonic() + ahead_s)
    address = MqttServer(host="127.0.0.1", port=server.port, client_id="paused", session_s=0)
    connection = MqttConnection(address, Protocol.V5, print, print)

    async def pass_three_intervals():
        nonlocal ahead_s
        for _ in range(3):
            ahead_s += KEEPALIVE_S
            connection._timer.cancel()
            connection._tick()
            await asyncio.sleep(0)

    with contextlib.closing(connection):
        await connection.open()
        connection.pause()
        await pass_three_intervals()
        assert not connection.closed.done()
        with suspended(server.process.pid):
            connection.resume()
            while not connection.closed.done():
                await pass_three_intervals()
        assert "Keep alive timeout" in str(connection.closed.result())


@pytest.mark.needs("mosquitto")
def test_qos_0_and_a_lost_session_are_reported(stack, tmp_path, bridge):
    server = Mosquitto(stack, tmp_path, "allow_anonymous true", "max_qos 0")
    running = bridge(server.url, "--in=a", "--mqtt-client-id=site1").wait_for("connected to")
    assert "grants only QoS 0, so it queues nothing" in running.log
    server.kill()
    server.start()
    running.wait_for("has lost the session")
    assert running.stop() == 1


@pytest.mark.needs("mosquitto")
def test_the_log_reaches_a_second_server_with_its_retain_flags(
    stack, tmp_path, log, server, bridge
):
    second = Mosquitto(stack, tmp_path)
    home = subscribe(stack, server, "cmd/#")
    options = "--out=cmd/#", f"--brokers={log.address}"
    first = bridge(server.url, "--in=cmd/#", "--durability=persistent", options[1])
    first.wait_for("connected to")
    server.publish("cmd/mode", "-r", "-m", "auto")
    server.publish("cmd/valve", "-m", "open")
    assert [home().payload, home().payload] == [b"auto", b"open"]
    until(lambda: first.count("in") == 2)
    assert first.stop() == 0
    oversized = [{"headers": {"h": b"x" * 70_000}}, {"headers": {"h" * 70_000: b""}}]
    oversized += [{"key": b"\xff" * 50_000}, {"headers": {"mqtt-correlation-data": bytes(70_000)}}]
    records = [{"value": b"1"}, *({"value": b"", **each} for each in oversized), {"value": b"2"}]
    administer(log.address, "create_topics", NewTopic("cmd.plain", 1, 1))
    produce(log.address, "cmd.plain", records)

    take = subscribe(stack, second, "cmd/#")
    onward = bridge(second.url, *options, "--position=second")
    back = bridge(server.url, *options, "--position=first", "--origin=named-later")
    assert {take().payload for _ in range(4)} == {b"auto", b"open", b"1", b"2"}
    assert [home().payload, home().payload] == [b"1", b"2"]
    until(lambda: back.count("out", "looped") == 2)
    assert onward.stop() == 1
    assert "4 forwarded out, 4 dropped out (too_large)" in onward.log
    late = subscribe(stack, second, "cmd/#")
    second.publish("cmd/end", "-m", "end")
    assert [late().payload, late().payload] == [b"auto", b"end"]


@pytest.mark.needs("mosquitto")
def test_old_commands_are_not_sent_and_a_stalled_server_is_reported(stack, log, server, bridge):
    ana = stack.enter_context(Participant("ana", brokers=log.address))
    writer = ana.writer(Topic("valve", Fifo(), durability=Persistent()))
    writer.write(b"old")
    take = subscribe(stack, server, "valve")
    running = bridge(server.url, "--out=valve").wait_for("connected to")
    writer.wait_matched(timeout_s=DEADLINE_S)
    until(lambda: running.count("out") or running.count("out", "old"))
    with suspended(server.process.pid):
        writer.write(b"new")
        until(lambda: "outgoing samples wait" in readiness(running))
    assert take().payload == b"new"
    late = subscribe(stack, server, "valve")
    server.publish("valve", "-m", "end")
    assert late().payload == b"end"
    until(lambda: readiness(running) == "ok\n")
    assert running.stop() == 0


@pytest.mark.needs("mosquitto")
def test_a_failed_position_does_not_disconnect_the_source(log, server, bridge):
    administer(log.address, "create_topics", NewTopic("replaced", 1, 1))
    produce(log.address, "replaced", [{"value": b"1"}])
    options = "--in=steady", "--out=replaced", "--position=steady", *persistently(log)
    running = bridge(server.url, *options).wait_for("connected to")
    until(lambda: running.count("out") == 1)
    administer(log.address, "delete_topics", "replaced")
    administer(log.address, "create_topics", NewTopic("replaced", 1, 1))
    sent = []

    def has_failed():
        sent.extend(lines := [f"{len(sent) + n}" for n in range(20)])
        server.publish("steady", lines=lines)
        return "--out topics are read again" in running.log

    until(has_failed)
    until(lambda: running.count("in") >= len(sent))
    assert running.stop() == 1
    assert "1 gaps of unknown size" in running.log
    assert values(log, "steady") == sent
    assert running.log.count("connected to") == 1


@pytest.mark.needs("mosquitto")
def test_a_sample_that_expires_on_its_way_to_the_bridge_gives_status_1(server, bridge, ana):
    writer = ana.writer(Topic("a", DeltaCausal(lifetime_ms=50)))
    running = bridge(server.url, "--out=a").wait_for("connected to")
    writer.wait_matched(timeout_s=DEADLINE_S)
    with suspended(running.process.pid):
        writer.write(b"late")
        time.sleep(0.3)
    running.wait_for(": 1 in ")
    assert running.stop() == 1
    assert "1 dropped out (missed)" in running.log


@pytest.mark.needs("mosquitto")
def test_records_stay_small_when_many_persistent_topics_interleave(stack, tmp_path, server, bridge):
    from paho.mqtt.publish import multiple

    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    options = "--in=*/*", "--durability=persistent", f"--brokers={broker.address}"
    running = bridge(server.url, *options).wait_for("connected to")
    messages = [(f"a b/{n}", b"%d" % turn, 1) for turn in range(2) for n in range(100)]
    multiple(messages, "127.0.0.1", server.port)
    ana = stack.enter_context(Participant("ana", brokers=broker.address))
    reader = ana.reader("*/*", order=Fifo(), start="earliest")
    samples = [reader.take(DEADLINE_S) for _ in messages]
    assert [each.data for each in samples if each.topic == "a%20b/99"] == [b"0", b"1"]
    assert running.stop() == 0
    last = consume(broker.address, kafka_name("a%20b/99"))[-1]
    assert len(dict(last.headers())["orderwire"]) < 200


@pytest.mark.needs("mosquitto")
def test_position_sends_what_was_logged_while_the_bridge_was_away(stack, tmp_path, server, bridge):
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    ana = stack.enter_context(Participant("ana", brokers=broker.address))
    writer = ana.writer(Topic("orders", Fifo(), durability=Persistent()))
    take = subscribe(stack, server, "#")
    options = "--out=orders", "--position=plant", "--in=big/*", "--durability=persistent"
    options += ("--retain=orders",)
    for payload in b"1", b"2":
        writer.write(payload)
        writer.flush(DEADLINE_S)
        running = bridge(server.url, *options, f"--brokers={broker.address}")
        assert take().payload == payload
        if payload == b"1":
            assert running.stop() == 0
    assert subscribe(stack, server, "orders")().payload == b"2"
    reader = ana.reader("big/*", order=Fifo())
    with Participant("ben", brokers=broker.address) as ben:  # creates a topic for 1 MiB
        ben.writer(Topic("big/old", Fifo(), durability=Persistent())).flush(DEADLINE_S)
    for topic in "big/old", "big/new":
        server.publish(topic, lines=["x" * 2_000_000, "small"])
        assert [*map(len, payloads(reader, 2))] == [2_000_000, 5]
    assert running.stop() == 1
    assert "1 dropped in (too_large)" in running.log
    assert [record.value() for record in consume(broker.address, "big.old")] == [b"small"]
    assert [len(record.value()) for record in consume(broker.address, "big.new")] == [2_000_000, 5]


@pytest.mark.needs("mosquitto")
def test_samples_wait_for_the_server_and_thousands_of_topics_arrive(stack, server, bridge, ana):
    from paho.mqtt.publish import multiple

    reader = ana.reader("in/*", order=Fifo())
    server.kill()
    running = bridge(server.url, "--in=in/*", "--out=out").wait_for("reconnecting")
    writer = ana.writer(Topic("out", Fifo(), durability=TransientLocal()))
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write_many([b"%d" % n for n in range(100)])
    until(lambda: running.metric("pending_messages") == 100)
    server.start()
    until(lambda: running.count("out") == 100)
    assert subscribe(stack, server, "out")().payload == b"99"
    topics = [f"in/{n}" for n in range(3_000)]
    multiple([(topic, b"") for topic in topics], "127.0.0.1", server.port)
    assert [reader.take(DEADLINE_S).topic for _ in topics] == topics
    assert running.stop() == 0


@pytest.mark.needs("mosquitto")
@BOTH
def test_a_shared_subscription_forwards_its_share(stack, server, bridge, ana, protocol):
    reader = ana.reader("plant/**", order=Fifo())
    take = subscribe(stack, server, "$share/g/plant/#")
    running = bridge(server.url, "--in=$share/g/plant/#", "--protocol", protocol)
    running.wait_for("connected to")
    server.publish("plant/a", lines=range(20))
    until(lambda: running.count("in") + running.count("in", "unselected") == 10)
    assert running.count("in") == 10
    shares = payloads(reader, 10) + [take().payload for _ in range(10)]
    assert sorted(map(int, shares)) == [*range(20)]
    assert running.stop() == 0


@pytest.mark.needs("mosquitto")
@BOTH
def test_a_shared_subscription_does_not_loop(server, bridge, ana, protocol):
    writer = ana.writer(Topic("a", Fifo()))
    running = bridge(server.url, "--in=$share/g/a", "--out=a", "--protocol", protocol)
    running.wait_for("connected to")
    writer.wait_matched(1, DEADLINE_S)
    writer.write(b"out")
    until(lambda: running.count("in", "looped") == 1)
    assert running.count("in") == 0


@asynchronous
async def test_a_server_that_limits_the_filters_per_packet_gets_them_all():
    filters, subscribed = [f"f/{n:02}" for n in range(12)], []

    async def serve(reader, writer):
        with contextlib.closing(writer):
            while len(subscribed) < len(filters):
                kind, size = await reader.readexactly(2)
                body = await reader.readexactly(size)
                if kind == 0x10:
                    writer.write(b"\x20\x02\x00\x00")
                    continue
                names = [body[at : at + 4].decode() for at in range(4, size, 7)]
                if len(names) > 8:
                    return
                subscribed.extend(names)
                writer.write(bytes([0x90, 2 + len(names), *body[:2], *[1] * len(names)]))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        port = listener.sockets[0].getsockname()[1]
        limited = MqttServer(host="127.0.0.1", port=port, client_id="a", session_s=0)
        with contextlib.closing(MqttConnection(limited, Protocol.V311, print, print)) as connection:
            await connection.open()
            assert await connection.subscribe(filters) == 1
    assert subscribed == filters


@pytest.mark.needs("mosquitto")
def test_sparkplug_gaps_are_counted_and_logged_also_across_a_restart(tmp_path, log, server, bridge):
    def run(*messages):
        options = "--in=spBv1.0/#", "--durability=persistent", "--kafka-topic=sparkplug"
        running = bridge(server.url, *options, f"--brokers={log.address}").wait_for("connected to")
        for count, (kind, seq) in enumerate(messages, 1):
            (file := tmp_path / "payload").write_bytes(sparkplug.payload(sent_ms=1, seq=seq))
            server.publish(f"spBv1.0/hall/{kind}/edge", "-q", 0, "-f", file)
            until(lambda count=count: running.count("in") == count)
        assert running.stop() == 1
        return running.log

    assert "2 dropped in (lost)" in run(("NBIRTH", 0), ("NDATA", 1), ("NDATA", 4))
    assert "5 dropped in (lost)" in run(("NDATA", 10))
    headers = [dict(each.headers()) for each in consume(log.address, "sparkplug")]
    assert [each.get("sparkplug-skipped") for each in headers] == [None, None, b"2", b"5"]


@pytest.mark.needs("mosquitto")
def test_the_commands_of_an_outage_expire_and_state_does_not(stack, server, bridge, ana):
    server.kill()
    command, state = (ana.writer(Topic(name, Fifo())) for name in ("command", "state"))
    running = bridge(server.url, "--out=*", "--retain=state", "--max-age-ms=1")
    for writer in (command, state):
        writer.wait_matched(1, DEADLINE_S)
        writer.write(b"old")
    until(lambda: running.metric("pending_messages", direction="out") == 2)
    server.start()
    assert subscribe(stack, server, "#")().topic == "state"
    assert running.stop() == 1
    assert "1 forwarded out, 1 dropped out (stale)" in running.log


@pytest.mark.needs("mosquitto")
def test_the_server_gets_the_rest_of_a_commands_lifetime(stack, server, bridge, ana):
    writer, take = ana.writer(Topic("a", Fifo())), subscribe(stack, server, "a")
    bridge(server.url, "--out=a", "--max-age-ms=600000").wait_for("connected to")
    writer.wait_matched(1, DEADLINE_S)
    writer.write(b"go")
    assert 600 - DEADLINE_S <= take().properties.MessageExpiryInterval <= 600


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("window", [1, 20])
def test_the_sync_interval_does_not_limit_the_throughput(stack, tmp_path, bridge, window):
    server = Mosquitto(stack, tmp_path, "allow_anonymous true", f"max_inflight_messages {window}")
    options = "--durability=persistent", "--brokers=127.0.0.1:1", "--spool-sync-ms=10000"
    running = bridge(server.url, "--in=a", "--protocol=3.1.1", *options).wait_for("connected to")
    count = 2 * DEADLINE_S // 10 * window  # twice what one window per interval would carry
    server.publish("a", lines=range(count))
    until(lambda: running.count("in") == count)


@pytest.mark.needs("mosquitto")
def test_a_bridge_that_receives_nothing_warns(server, bridge):
    bridge(server.url, "--in=typo/#").wait_for("no message has matched --in")
