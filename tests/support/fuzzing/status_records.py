"""The value of a status record."""

from orderwire.base import RemoteProtocolError
from orderwire.records.status.records import (
    Drop,
    Page,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    decode_status,
    encode_status,
)


def seeds():
    stream, drop = StreamStatus(2, "a/b", "a.b", 9, 3, 9, 4, 5), Drop("a/b", "lost", 4, 5, 6)
    yield encode_status(Page(1, 1, 0, (stream,), (drop,), RunIdentity("ana", "mqtt", ("a/**",))))
    yield encode_status(RunHeartbeat(1, 1, "running", 4, 5, 1))


def parse(data):
    record = decode_status(data)
    if record is None:
        raise RemoteProtocolError("malformed status record")
    assert decode_status(encode_status(record)) == record
