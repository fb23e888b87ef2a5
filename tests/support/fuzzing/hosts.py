"""The record that a host of `orderwire up --hosts` receives from another."""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.server.host_change import changed
from orderwire.server.host_exchange import decode_record
from orderwire.server.host_record import HostRecord, conflict, updated

PEER = decode_record((Path(__file__).parents[2] / "compat/hosts-1.json").read_bytes())
MEMBER = replace(PEER, host=PEER.hosts[2], disk=PEER.disks[2][0])
EMPTY = HostRecord(hosts=PEER.hosts, host=PEER.hosts[2], disk="new")
MOVED = (*PEER.hosts[1:], "10.0.0.4:9092")
ADDED = HostRecord(version=2, hosts=MOVED, host=MOVED[2], disk="new")
CHANGING = replace(ADDED, host=PEER.host, disk=PEER.disk, previous=PEER)


def seeds():
    yield msgspec.json.encode(PEER)
    yield msgspec.json.encode(replace(EMPTY, host=PEER.host, replacing=True))
    yield replace(ADDED, host=MEMBER.host, disk=MEMBER.disk, previous=MEMBER).encode()


def parse(data):
    peer = decode_record(data)
    for own in (MEMBER, EMPTY):
        if conflict(own, peer) is None:
            after = updated(own, [peer])
            assert decode_record(after.encode()) == after
    if conflict(CHANGING, peer) is None and peer.host == MEMBER.host:
        with suppress(LocalProtocolError):
            after = changed(CHANGING, [peer, ADDED])
            assert decode_record(after.encode()) == after
