"""A web console as a child process, its JSON API, and a browser that reaches only loopback."""

import json
import shutil
import urllib.request
from base64 import b64encode
from contextlib import contextmanager
from urllib.error import HTTPError
from urllib.parse import urlencode

from anyio.from_thread import start_blocking_portal
from polling import DEADLINE_S
from process_harness.servers import serving

from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.server.console import server
from orderwire.server.console.app import ConsoleSettings
from orderwire_lab.chaos.waiting import attempts

CHROMIUM_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-pings",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


@contextmanager
def console(*options):
    with serving("web", "--listen=127.0.0.1:0", *options) as printed:
        yield Api(printed["url"])


@contextmanager
def console_in_a_thread(brokers):
    """Yield the URL of a console in this process, whose limits a test can patch."""
    settings = ConsoleSettings(
        discovery=DomainSettings(domain="none", observer=True), brokers=brokers
    )
    served = server.serving(settings, "127.0.0.1:0", ["127.0.0.1"], None)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(served) as address:
        yield f"http://{address}/"


class Api:
    def __init__(self, url, login=None, tls=None):
        self.url, self.tls = url, tls
        self.headers = (
            {"Authorization": f"Basic {b64encode(login.encode()).decode()}"} if login else {}
        )

    def request(self, path, headers=(), method="GET", **query):
        """Return status, headers and body."""
        url, headers = (
            f"{self.url}{path}?{urlencode(query, doseq=True)}",
            self.headers | dict(headers),
        )
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        try:
            request = urllib.request.Request(url, headers=headers, method=method)
            response = urllib.request.build_opener(*handlers).open(request, timeout=DEADLINE_S)
        except HTTPError as error:
            response = error
        with response:
            return response.status, response.headers, response.read()

    def get(self, path, **query):
        return json.loads(self.request(f"api/{path}", **query)[2])

    def rows(self, path, holds=bool, **query):
        """Wait until a table's rows satisfy a condition, and return them."""
        for _ in attempts(DEADLINE_S):
            if "rows" in (found := self.get(path, **query)) and holds(found["rows"]):
                return found["rows"]
        raise AssertionError(found)


@contextmanager
def chromium():
    from playwright.sync_api import sync_playwright

    program = shutil.which("chromium")
    assert program, "this test needs chromium on the PATH"
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=program, args=CHROMIUM_FLAGS) as browser,
    ):
        yield browser
