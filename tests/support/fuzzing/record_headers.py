"""The Kafka record header of a persistent sample."""

from orderwire.base import RemoteProtocolError
from orderwire.records.records import Cause, RecordHeader, decode_header, encode_header


def seeds():
    for causes in ((), (Cause(7, 8, "a/c", 9),) * 2):
        yield encode_header(RecordHeader(1, 2, 3, "a/b", "a.b", "ana", 4, causes, "run", 0, 5, 6))


def parse(data):
    header = decode_header(data)
    if header is None:
        raise RemoteProtocolError("malformed header")
    assert decode_header(encode_header(header)) == header
