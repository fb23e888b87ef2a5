"""A robot's uplink that can be cut, and status records with chosen contents."""

import socket
import threading
from contextlib import suppress

from orderwire.persistence.status.records import Heartbeat, Identity, Page, StreamStatus


class Uplink:
    """Forwards the connections to a loopback port to `target`, unless it is cut."""

    def __init__(self, target):
        host, _, port = target.partition(":")
        self._target, self._open, self._is_cut = (host, int(port)), [], False
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self):
        with self._lock:
            self._is_cut = True
            while self._open:
                _close(self._open.pop())

    def restore(self):
        self._is_cut = False

    def close(self):
        self.cut()
        _close(self._listener)

    def _accept(self):
        with suppress(OSError):
            while True:
                self._connect(self._listener.accept()[0])

    def _connect(self, near):
        with self._lock:
            if self._is_cut:
                near.close()
                return
            self._open.append(near)
            self._open.append(far := socket.create_connection(self._target))
        for pair in ((near, far), (far, near)):
            threading.Thread(target=_forward, args=pair, daemon=True).start()


def _forward(source, sink):
    with suppress(OSError):
        while data := source.recv(65_536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


def _close(connection):
    with connection, suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def status_records(run, time_ms, *, serial=1, state="running", kind="ros2", drops=(), **heartbeat):
    """Return the page and heartbeat of a run that began 60 s ago, and last wrote 1 s ago."""
    time_ns, written = time_ms * 10**6, heartbeat.get("written", 0)
    started_ns = time_ns - 60 * 10**9
    stream = StreamStatus(run, "t", "t", written, written, written, started_ns, time_ns - 10**9)
    page = Page(run, serial, 0, (stream,), tuple(drops), Identity("bridge", kind))
    return page, Heartbeat(run, serial, state, started_ns, time_ns, serial, **heartbeat)
