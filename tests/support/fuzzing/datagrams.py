"""Up to four pub/sub datagrams or merged buffers, through the endpoint into a new link."""

from orderwire.base import RemoteProtocolError
from orderwire.messaging.transport import frames, segments
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.frames import AckReport, DatagramKind, Range, Way
from orderwire.messaging.transport.link import Link
from orderwire.messaging.transport.packet import Packet
from orderwire.messaging.transport.prediction.receiving import ReceivePredictor
from orderwire.net.clock import GroupClock

WAY = Way(source=1, session=2, target=3, channel=0)
NOW = 1 << 40
CLOCK = GroupClock(monotonic_ns=lambda: NOW, origin_ns=0)
SEPARATOR = b"||"
STRIDE = segments.HEADER_BYTES + 4


class Ignoring:
    """Accepts any call that would leave the parser."""

    def __getattr__(self, name):
        return lambda *_, **__: True


class Offline(Endpoint):
    """An endpoint without sockets or timers."""

    watch = over_stream = staticmethod(Ignoring().call)

    def __init__(self, link):
        self.me, self.session = 0, WAY.target
        self._by_address, self._channels = {"peer": link}, {0: Ignoring()}
        self._touched, self._paths, self.connections = {}, {}, Ignoring()
        self._addresses = {}
        self.clock, self.multicasts, self.predicts = CLOCK, False, True
        self._predictor = ReceivePredictor(
            CLOCK,
            dispatch=self._dispatch_local,
            touched=self._touch,
            polled=Ignoring().call,
            failed=self.callback_failed,
        )

    def callback_failed(self, error):
        raise error


def seeds():
    data = frames.data_datagram(WAY, 5, NOW, [b"a", b"bc"], 1, 1)
    for datagram in (
        frames.data_datagram(WAY, 2, 0, [b"a"]),
        frames.data_datagram(WAY, 9, 0, []),
        frames.notice_datagram(frames.data_datagram(WAY, 1, NOW, [b"a"]), bytes, sure=True),
        frames.multicast_datagram(WAY, [(0, WAY.target, 0)], 0, [b"a"]),
        frames.report_datagram(WAY, AckReport(0, 0, 1 << 20, [])),
        frames.gone_datagram(WAY, [Range(1, 2)]),
        frames.signal(DatagramKind.FRAGMENT, WAY, 0, len(data)) + data,
        *(
            frames.signal(kind, WAY, 1, 2)
            for kind in (DatagramKind.PONG, DatagramKind.PROBE, DatagramKind.ECHO)
        ),
    ):
        yield datagram
        yield data + SEPARATOR + datagram
    header = frames.data_head(WAY, 0, NOW, 1, frames.LONG | frames.COUNTED)
    parts = segments.cut(header, b"2 halves", 2) + segments.cut(header, b"three parts", 3)
    yield from (b"".join(parts), SEPARATOR.join(parts[:1:-1]), parts[0])
    yield frames.report_datagram(
        WAY, AckReport(0, 2, 1 << 20, [Range(0, 0, 0b1010), Range(1, 1, 1)])
    )


def parse(data):
    link = Link(0, 1, WAY.target, Ignoring(), monotonic_ns=lambda: NOW)
    link.set_peer_session(WAY.session)
    lane = link.lane(0, None, Ignoring())
    for number in range(2):  # for reports to refer to
        header = frames.data_head(lane.way, number, 0, 1, frames.LONG | frames.COUNTED)
        packet = Packet(number, number, 0, header, False, b"three parts")
        packet.divide(3, segments.HEADER_BYTES)
        lane.outbound.enqueue(packet)
    link.pump(lane, NOW)
    endpoint = Offline(link)
    for datagram in data.split(SEPARATOR, 3):
        if len(datagram) > STRIDE and datagram[0] == DatagramKind.SEGMENT:
            endpoint._merged(bytearray(datagram), len(datagram), STRIDE, "peer", NOW)
        else:
            endpoint._received(memoryview(datagram), "peer", NOW)
    link.after_batch(lane, NOW)
    link.on_timer(2 * NOW)
    if link.malformed:
        raise RemoteProtocolError("malformed datagram")
