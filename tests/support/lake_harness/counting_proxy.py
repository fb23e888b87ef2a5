"""A proxy for an HTTP server on loopback, which delays and counts requests.

It runs in a process of its own, so that it takes no time from the interpreter that is measured.
"""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

_REQUEST = re.compile(rb"([A-Z]+ /\S*) HTTP/1\.1\r\n")


class Proxy:
    """What has passed since the start, or since `clear`."""

    def __init__(self, url, journal):
        self.url, self._journal, self._start = url, journal, 0

    def clear(self):
        self._start = self._journal.stat().st_size

    def requests(self):
        """Return lines such as `GET /bucket/key`. A listing has its prefix in the query."""
        return [unquote(line) for line in self._lines() if not line.isdecimal()]

    def take(self):
        """Return `requests`, and clear exactly those."""
        lines = self._lines()
        self._start += sum(len(line) + 1 for line in lines)
        return [unquote(line) for line in lines if not line.isdecimal()]

    def sent_bytes(self):
        """Return the size of the server's responses."""
        return sum(int(line) for line in self._lines() if line.isdecimal())

    def _lines(self):
        with self._journal.open() as journal:
            journal.seek(self._start)
            return journal.read().splitlines()


@contextmanager
def counting_proxy(url, delay_s=0):
    """Yield a `Proxy` that holds each request back for this long."""
    with tempfile.NamedTemporaryFile() as journal:
        command = [sys.executable, "-I", __file__, url, str(delay_s), journal.name]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            yield Proxy(f"http://127.0.0.1:{int(process.stdout.readline())}", Path(journal.name))


async def _serve(upstream, delay_s, journal):
    async def forward(source, target, note):
        with closing(target), suppress(OSError):
            while data := await source.read(1 << 18):
                await note(data)
                target.write(data)
                await target.drain()

    async def note_request(data):
        if found := _REQUEST.match(data):  # a client waits for each response
            journal.write(found[1] + b"\n")
            await asyncio.sleep(delay_s)

    async def note_response(data):
        journal.write(b"%d\n" % len(data))

    async def connect(requests, client):
        with closing(client), suppress(OSError):
            responses, server = await asyncio.open_connection(upstream.hostname, upstream.port)
            await asyncio.gather(
                forward(requests, server, note_request), forward(responses, client, note_response)
            )

    listener = await asyncio.start_server(connect, "127.0.0.1", 0, backlog=1_024)
    print(listener.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)
    os._exit(0)  # clients may still be connected


if __name__ == "__main__":
    with open(sys.argv[3], "ab", buffering=0) as opened:
        asyncio.run(_serve(urlsplit(sys.argv[1]), float(sys.argv[2]), opened))
