"""Java's producer behind a proxy that delivers one of its requests during a later transaction."""

import select
import socket
import socketserver
import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from apache_kafka import java
from broker_harness.kafka_raw import RawClient
from broker_harness.transactional import create, read

from orderwire.kafka.apis import ApiKey
from orderwire.server.broker import BrokerProcess


class Proxy(socketserver.ThreadingTCPServer):
    """Keeps the next request with the API key `hold` and drops its connection."""

    daemon_threads = True
    broker = hold = held = None

    def finish_request(self, client, _):
        with RawClient(self.broker) as upstream, suppress(OSError):
            while True:
                if upstream.socket in select.select([client, upstream.socket], [], [])[0]:
                    if not (data := upstream.socket.recv(1 << 16)):
                        return
                    client.sendall(data)
                    continue
                if not (size := client.recv(4, socket.MSG_WAITALL)):
                    return
                frame = size + client.recv(int.from_bytes(size), socket.MSG_WAITALL)
                if int.from_bytes(frame[4:6]) == self.hold:
                    self.hold, self.held = None, frame
                    return
                upstream.send(frame)

    def deliver(self):
        with RawClient(self.broker) as upstream:
            upstream.send(self.held)
            upstream.exactly(4)


@pytest.mark.needs("maven")
def test_a_delayed_request_does_not_change_a_later_transaction(tmp_path):
    with ExitStack() as stack:
        proxy = stack.enter_context(Proxy(("127.0.0.1", 0), None))
        address = f"127.0.0.1:{proxy.server_address[1]}"
        broker = BrokerProcess.start(tmp_path / "data", f"--advertise={address}")
        proxy.broker = stack.enter_context(broker).address
        threading.Thread(target=proxy.serve_forever).start()
        stack.callback(proxy.shutdown)
        create(address, "t", 2)
        source = Path(__file__).parents[1] / "clients" / "DelayedRequests.java"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = [*java("kafka-clients"), source, address]
        client = stack.enter_context(subprocess.Popen(command, **pipes))
        stack.callback(client.kill)

        def run(*calls):
            for call in calls:
                print(call, file=client.stdin, flush=True)
                assert client.stdout.readline() == "ok\n", call

        for key, first, second in (
            (ApiKey.END_TXN, "abort", "commit"),
            (ApiKey.END_TXN, "commit", "abort"),
            (ApiKey.PRODUCE, "abort", "commit"),
        ):
            proxy.hold, proxy.held = key, None
            run("begin", f"first-{first} 1", first, "begin", f"debit-{second} 0")
            proxy.deliver()
            run(f"credit-{second} 1", second)
        assert read(address, "t", 2) == [
            [b"debit-commit"] * 2,
            [b"credit-commit", b"first-commit", b"credit-commit"],
        ]
