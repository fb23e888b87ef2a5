"""A proxy for an HTTP server on loopback, which delays and counts requests.

It runs in a process of its own, so that it takes no time from the interpreter that is measured.
"""

import asyncio
import re
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import unquote, urlsplit

from orderwire_lab.chaos.wires import Wires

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
            yield Proxy(f"http://{process.stdout.readline().decode().strip()}", Path(journal.name))


def _serve(upstream, delay_s, journal):
    async def observe(data, is_request):
        if not is_request:
            journal.write(b"%d\n" % len(data))
        elif found := _REQUEST.match(data):  # a client waits for each response
            journal.write(found[1] + b"\n")
            await asyncio.sleep(delay_s)

    with closing(Wires()) as wires:
        print(wires.forward("http", upstream, observer=observe), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    with open(sys.argv[3], "ab", buffering=0) as opened:
        _serve(urlsplit(sys.argv[1]).netloc, float(sys.argv[2]), opened)
