"""Encrypted datagrams: only an unmodified record is accepted."""

from copy import copy

from orderwire.base import RemoteProtocolError
from orderwire.net.security.records import HEADER, OVERHEAD_BYTES, Opener, Sealer

KEY = bytes(36)
OPENER, SEALER = Opener(KEY), Sealer(KEY)
SEALED = {data: SEALER.seal(data) for data in (b"", b"payload")}


def seeds():
    return [record + bytes(padding) for record in SEALED.values() for padding in (0, 9)]


def parse(data):
    data = data.ljust(OVERHEAD_BYTES, b"\0")
    for opened in copy(OPENER).open_run(memoryview(data), len(SEALED[b"payload"])):
        assert SEALED[opened] in data
    result = copy(OPENER).open(memoryview(data), *HEADER.unpack_from(data)[2:])
    if isinstance(result, str):
        raise RemoteProtocolError(result)
    assert data == SEALED[result].ljust(len(data), b"\0")
