"""Fuzz targets. Each module has `seeds()`, which yields valid inputs, and `parse(data)`.

`parse` may raise RemoteProtocolError. Any other exception is a bug.
"""

import importlib

from orderwire.base import RemoteProtocolError

TARGETS = (
    "kafka_requests",
    "segments",
    "discovery",
    "rendezvous",
    "relay",
    "voting",
    "hub_frames",
    "records",
    "record_headers",
    "status_records",
    "datagrams",
    "udp_segments",
    "streams",
    "envelopes",
    "ordering",
    "hosts",
    "local_frames",
    "prediction",
    "peer_requests",
)


def load(name):
    return importlib.import_module(f"fuzzing.{name}")


def accepts(target, data):
    """Parse an input, whose first byte may select a parser."""
    try:
        target.parse(data or b"\0")
    except RemoteProtocolError:
        return False
    return True
