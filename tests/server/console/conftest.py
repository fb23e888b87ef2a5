"""The browser of the console's tests."""

from web_harness.pages import browser, page

__all__ = ["browser", "page"]
