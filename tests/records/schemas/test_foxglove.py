"""`orderwire bridge foxglove`, with a real WebSocket client."""

import dataclasses
import json
import re
import socket
import struct
import time
import urllib.request

from bag_harness import TEXT, text
from click.testing import CliRunner
from polling import DEADLINE_S
from websockets.sync.client import connect

from orderwire import Fifo, Topic, TransientLocal
from orderwire.cli.main import main


@dataclasses.dataclass
class Reading:
    bars: list[float]


def serve(start):
    """Return the bridge, and the URLs of its WebSocket server and its metrics."""
    bridge = start("bridge", "foxglove", "--port=0", "--http=127.0.0.1:0")
    lines = next(bridge.stderr), next(bridge.stderr)
    return bridge, [re.search(rb"\w+://127\.0\.0\.1\S+", each)[0].decode() for each in lines]


def wait_forwarded(url, count):
    while True:
        with urllib.request.urlopen(url) as metrics:
            if b'{direction="out",event="forwarded"} %d' % count in metrics.read():
                return
        time.sleep(0.05)


def test_a_client_gets_schemas_last_values_and_live_samples(ana, start):
    bridge, urls = serve(start)
    kept = {"order": Fifo(), "durability": TransientLocal()}
    ros = ana.writer(Topic("ros", schema=TEXT, **kept))
    ros.write(text(1))
    ana.writer(Topic("typed", type=Reading, **kept)).write(Reading([1.5]))
    ana.writer(Topic("bytes", **kept)).write(b"\xff")

    # The library can refuse a subscription to a channel that it is still adding.
    wait_forwarded(urls[1], 3)
    channels, payloads = {}, {}
    with connect(urls[0], subprotocols=["foxglove.sdk.v1"], proxy=None) as client:
        while len(payloads) < 3:
            if isinstance(message := client.recv(DEADLINE_S), bytes):
                payloads[channels[struct.unpack_from("<I", message, 1)[0]]["topic"]] = message[13:]
                continue
            for channel in json.loads(message).get("channels", ()):
                channels[channel["id"]] = channel
                wanted = [{"id": channel["id"], "channelId": channel["id"]}]
                client.send(json.dumps({"op": "subscribe", "subscriptions": wanted}))
        assert payloads == {"ros": text(1), "typed": b'{"bars":[1.5]}', "bytes": b'{"data":"/w=="}'}
        written = ros.write(text(2))
        assert client.recv(DEADLINE_S)[5:] == struct.pack("<Q", written.stamp) + text(2)
    by_topic = {each["topic"]: each for each in channels.values()}
    described = [by_topic["ros"][key] for key in ("encoding", "schemaName", "schema")]
    assert described == ["cdr", TEXT.name, "string data\n"]
    assert json.loads(by_topic["typed"]["schema"])["properties"] == {
        "bars": {"type": "array", "items": {"type": "number"}}
    }
    wait_forwarded(urls[1], 4)
    bridge.terminate()
    assert bridge.wait() == 0


def test_a_new_subscriber_gets_more_last_values_than_its_backlog_holds(ana, start):
    _, urls = serve(start)
    payloads = [b'{"n":%d}' % number for number in range(5_000)]
    writer = ana.writer(Topic("state", Fifo(), durability=TransientLocal()))
    writer.write_many(payloads, keys=payloads)
    wait_forwarded(urls[1], len(payloads))
    received = []
    with connect(urls[0], subprotocols=["foxglove.sdk.v1"], proxy=None) as client:
        while payloads[-1] not in received[-1:]:
            if isinstance(message := client.recv(DEADLINE_S), bytes):
                received.append(message[13:])
                continue
            for channel in json.loads(message).get("channels", ()):
                wanted = [{"id": channel["id"], "channelId": channel["id"]}]
                client.send(json.dumps({"op": "subscribe", "subscriptions": wanted}))
    assert received == payloads


def test_other_hosts_need_insecure():
    result = CliRunner().invoke(main, ["bridge", "foxglove", "--host=0.0.0.0"])
    assert (result.exit_code, "--insecure" in result.output) == (2, True)


def test_a_port_in_use(start):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bridge = start("bridge", "foxglove", f"--port={taken.getsockname()[1]}")
        assert b"choose another --port" in bridge.communicate()[1]
    assert bridge.returncode == 1
