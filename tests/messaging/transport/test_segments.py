"""PDUs that exceed a datagram: cutting, repair of single segments, and bounded reassembly."""

from random import Random

import pytest
from protocol_harness.endpoints import Log, endpoints, run
from protocol_harness.two_links import pair

from orderwire.base import RemoteProtocolError, ms
from orderwire.messaging.transport import frames, inbound, segments
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.messaging.transport.frames import AckReport, DatagramKind, Range, Way
from orderwire.net.impairment import Impairment

WAY = Way(0, 1, 1, 7)
PDU = Random(1).randbytes(20_001)
INDEX_AT = segments.HEADER_BYTES - 1


def cut(pdu, count, number=0, deadline=0):
    header = frames.data_head(WAY, number, deadline, 1, frames.LONG | frames.COUNTED)
    return segments.cut(header, pdu, count)


def indices(network):
    return [data[INDEX_AT] for _, _, data in network.sent if data[0] == DatagramKind.SEGMENT]


def test_a_run_ends_at_a_missing_segment_or_another_pdu():
    parts, other = cut(PDU, 15), cut(PDU, 15, number=1)
    stride = len(parts[0])
    for datagrams, taken in ((parts, 15), (parts[:4] + parts[5:], 4), (parts[:2] + other[2:], 2)):
        buffer = b"".join(datagrams)
        found = segments.SegmentRun(buffer, 0, len(buffer), stride)
        assert b"".join(found.parts) == PDU[: taken * (stride - segments.HEADER_BYTES)]


@pytest.mark.parametrize(
    "bad",
    [
        cut(PDU, 15)[3][:-1],
        cut(PDU, 15)[3][: segments.HEADER_BYTES],
        cut(bytes(70_000), 60)[0],
        cut(PDU, 2)[0][:INDEX_AT] + b"\x02" + PDU,
        cut(PDU, 2)[0][: INDEX_AT - 1] + b"\x00\x00" + PDU,
        cut(b"abc", 5)[0],
    ],
    ids=["truncated", "empty", "too large", "index", "no count", "too many"],
)
def test_an_impossible_segment_is_refused(bad):
    with pytest.raises(RemoteProtocolError, match="segment"):
        segments.SegmentRun(bad, 0, len(bad), len(bad))


def test_segments_of_one_copy_must_agree():
    _, _, receiver = pair(lambda *_: ())
    for datagram in (cut(PDU, 2)[0], cut(PDU[:100], 2)[1], cut(PDU, 3)[1], cut(PDU, 2)[1]):
        receiver.receive(datagram)
    assert (receiver.got, receiver.malformed) == ([PDU], 2)


@pytest.mark.parametrize("lost", [{0}, {3, 9}, {14}, set(range(15))], ids=str)
def test_only_lost_segments_are_sent_again(lost):
    network, sender, receiver = pair(lambda _, index, __: () if index in lost else (ms(1),))
    sender.send_segments(PDU, 15)
    network.run(network.now + ms(100))
    assert receiver.got == [PDU]
    assert indices(network) == [*range(15), *sorted(lost)]
    assert (sender.link.flight_cost, sender.lane.outbound.bytes_in_flight) == (0, 0)
    assert receiver.lane.inbound.assembly_bytes == 0


@pytest.mark.parametrize("seed", range(5))
def test_each_pdu_arrives_once_despite_loss_duplicates_and_reordering(seed):
    random = Random(seed)
    copies = []

    def fate(*_):
        copies.append(random.choice([0, 1, 1, 1, 1, 2]))
        return [random.randrange(ms(60)) for _ in range(copies[-1])]

    network, sender, receiver = pair(fate)
    pdus = [random.randbytes(random.randrange(100, 200)) for _ in range(40)]
    for pdu in pdus:
        sender.send_segments(pdu, random.randrange(2, 8))
    network.run(network.now + ms(5_000))
    assert set(copies) == {0, 1, 2}
    assert sorted(receiver.got) == sorted(pdus)
    assert (sender.link.flight_cost, receiver.lane.inbound.assemblies) == (0, {})


@pytest.mark.parametrize("index", [0, 14])
def test_an_incomplete_pdu_is_freed_at_its_deadline(index):
    network, _, receiver = pair(lambda *_: (), ms(500))
    deadline = network.now + ms(500)
    receiver.receive(cut(PDU, 15, deadline=deadline)[index])
    network.run(deadline)
    assert receiver.lane.inbound.assembly_bytes == len(PDU)
    network.run(deadline + 1)
    assert (receiver.lane.inbound.assembly_bytes, receiver.lane.inbound.assemblies) == (0, {})


@pytest.mark.parametrize("size", [2, 60_000])
def test_reassembly_is_bounded(size):
    _, _, receiver = pair(lambda *_: ())
    state = receiver.lane.inbound
    state.skip_to(5_000, 0, 0, ms(1))
    for number in range(1_100):
        receiver.receive(cut(bytes(size), 2, number)[0])
    assert len(state.assemblies) == min(inbound.ASSEMBLIES_MAX, inbound.ASSEMBLY_BYTES_MAX // size)
    receiver.link.abandon(receiver.lane)
    assert state.assembly_bytes == 0


def test_a_report_of_many_incomplete_pdus_fits_a_datagram():
    missing = [Range(number, number, 1 << 255) for number in range(64)]
    data = frames.report_datagram(WAY, AckReport(0, 64, 0, missing))
    _, _, _, _, count, _, _, settled, seen = frames.HEAD.unpack_from(data)
    assert len(data) <= 1_200
    assert frames.parse_report(memoryview(data), count, settled, seen).missing == missing[:seen]


@pytest.mark.network
@pytest.mark.parametrize("loss", [0, 0.05])
@pytest.mark.parametrize("offload", [True, False])
@pytest.mark.parametrize("datagram_bytes", [508, 1_472, 8_972])
def test_every_size_up_to_64_kib_arrives(datagram_bytes, offload, loss):
    settings = EndpointSettings(datagram_bytes_max=datagram_bytes, offload=offload)
    sizes = [*range(datagram_bytes - 56, datagram_bytes - 50), 16_384, 61_000, 65_536, 65_537]
    pdus = [Random(size).randbytes(size) for size in sizes]

    async def test():
        async with endpoints(2, settings, Impairment(loss_ratio=loss) if loss else None) as ends:
            sender, log = ends[0].channel(1), Log(ends[1].channel(1))
            for pdu in pdus:
                sender.send(1, pdu)
            await sender.drain(empty=True)
            assert sorted(log.got[0], key=len) == pdus

    run(test())


@pytest.mark.network
def test_a_full_burst_takes_one_system_call():
    async def test():
        async with endpoints(2, EndpointSettings(datagram_bytes_max=1_472)) as (one, two):
            sender, log = one.channel(1), Log(two.channel(1))
            one._paths[1].use(1_472)
            before = one.sends
            sender.send(1, bytes(61_000))
            assert one.sends - before == (1 if one._udp.offload else 44)
            await sender.drain(empty=True)
            assert log.got[0] == [bytes(61_000)]

    run(test())
