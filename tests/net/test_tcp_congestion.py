"""Switching a connection away from BBR while it competes for a queue."""

import socket
import struct
import sys

import pytest

from orderwire.net.tcp_congestion import TcpController

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP options")


class Tcp:
    def __init__(self, name, rtt_us, forbidden):
        self.name, self.forbidden = name, forbidden
        self.info = bytearray(152)
        struct.pack_into("=I", self.info, 68, rtt_us)
        struct.pack_into("=I", self.info, 148, 1_000)

    def getsockopt(self, _level, option, _size):
        return self.name if option == socket.TCP_CONGESTION else bytes(self.info)

    def setsockopt(self, _level, _option, name):
        if name in self.forbidden:
            raise PermissionError
        self.name = name


@pytest.mark.parametrize(
    ("default", "rtt_us", "forbidden", "competing"),
    [
        (b"bbr", 40_000, (), b"cubic"),
        (b"bbr", 40_000, (b"cubic",), b"reno"),
        (b"bbr", 40_000, (b"cubic", b"reno"), b"bbr"),
        (b"bbr", 2_000, (), b"bbr"),
        (b"vegas", 40_000, (), b"vegas"),
    ],
)
def test_only_bbr_behind_a_long_queue_is_replaced(default, rtt_us, forbidden, competing):
    tcp = Tcp(default, rtt_us, forbidden)
    controller = TcpController(tcp)
    for competes, name in (
        (False, default),
        (True, competing),
        (True, competing),
        (False, default),
    ):
        controller.compete(competes)
        assert tcp.name == name
