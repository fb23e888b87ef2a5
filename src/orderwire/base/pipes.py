"""Waiting for the output of a child process."""

import selectors


def wait_readable(descriptor: int, timeout_s: float) -> bool:
    """Wait for data or end of file. Unlike `select.select`, this accepts descriptors above 1023."""
    with selectors.DefaultSelector() as selector:
        selector.register(descriptor, selectors.EVENT_READ)
        return bool(selector.select(timeout_s))
