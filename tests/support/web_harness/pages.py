"""Fixtures and locators for the console's pages. The folder's conftest.py offers the fixtures."""

import pytest
from playwright.sync_api import expect
from polling import DEADLINE_S
from web_harness.console import chromium

MARKUP = "<img/src=x/onerror=alert(1)>"

expect.set_options(timeout=DEADLINE_S * 1_000)


@pytest.fixture(scope="module")
def browser():
    with chromium() as launched:
        yield launched


@pytest.fixture
def page(browser):
    """A page that must run without script errors, injected elements or outside requests."""
    problems = []

    def logged(message):
        for_maps = "data:image/webp" in message.text  # Plotly 6 probes for WebP support
        if "Content Security Policy" in message.text and not for_maps:
            problems.append(message.text)

    with browser.new_page(timezone_id="Europe/Berlin") as opened:
        opened.set_default_timeout(DEADLINE_S * 1_000)
        opened.on("console", logged)
        opened.on("pageerror", problems.append)
        opened.on("request", lambda r: r.url.startswith("http://127.0.0.1:") or problems.append(r))
        yield opened
        assert opened.locator("img[src^=x]").count() == 0
    assert problems == []


def card(page, heading):
    return page.locator("section", has=page.get_by_role("heading", name=heading, exact=True))
