"""Members of one host: a Unix socket and shared memory, with the network path as the fallback."""

import asyncio
import gc
import os
import signal
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
from certificates import Authority
from discovered import in_a_loop
from every_order import take
from field import start
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from protocol_harness.endpoints import until

from orderwire import (
    BufferFullError,
    DeltaCausal,
    EndpointSettings,
    Fifo,
    Impairment,
    Overflow,
    Participant,
    Published,
    Topic,
    Trace,
    TransientLocal,
    Unordered,
)
from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.verdict import Verdict
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.messaging.transport import shared_memory
from orderwire.messaging.transport.dialling import MemberDialler
from orderwire.messaging.transport.local_pairing import Pairing
from orderwire.net import datagram
from orderwire.trace import MemorySink

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(sys.platform != "linux", reason="local links need Linux"),
]

CAUSAL = DeltaCausal(lifetime_ms=NEVER_S * 1_000)
TOPIC = Topic("frames", Fifo())
FRAME = 300_000
NETWORK = {"settings": EndpointSettings(local=False)}


@pytest.fixture(autouse=True)
def local_links_are_allowed(monkeypatch):
    monkeypatch.delenv("ORDERWIRE_LOCAL_LINK", raising=False)


def frame(number, size=FRAME):
    return (Random(number).randbytes(1_009) * (size // 1_000 + 1))[:size]


def local(one, other):
    return one._endpoint.link(other.id).local


def slots(participant):
    return participant._endpoint.pool._slots


def shared_mappings():
    """The permissions of each mapping of a slot in this process."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    return [line.split()[1] for line in lines if "memfd:orderwire" in line]


@asynccontextmanager
async def group(**options):
    """Yield a participant for each name, once those without NETWORK have their local links."""
    members = free_members(*options)
    async with AsyncExitStack() as stack:
        people = []
        for name, own in options.items():
            people.append(Participant(name, members=members, restarted=False, **own))
            await people[-1].__aenter__()
            stack.push_async_callback(people[-1].close, linger_s=0)
        near = [each for each in people if options[each.name] is not NETWORK]
        await until(lambda: all(local(a, b) for a in near for b in near if a is not b))
        yield people


async def matched(writing, topic, readers=1):
    writer = writing.writer(topic)
    await writer.wait_matched(readers, DEADLINE_S)
    return writer


async def write(writer, data):
    await writer.drain()
    writer.write(data)


@pytest.mark.parametrize(
    "order",
    [Unordered(), Fifo(), CAUSAL, Published(algorithm="kshemkalyani-singhal")],
    ids=lambda order: order.label,
)
@in_a_loop
async def test_a_mixed_group_gets_every_size_and_audits_valid(order):
    sink, topic = MemorySink(), Topic("t", order)
    traced = {"trace": Trace(sink=sink, run="mixed")}
    sizes = [0, 1, 1_400, 60_000, 65_536, 65_537, 20, 600_000, 20, 5_000_000, *[700] * 1_500]
    members = free_members("ana", "ben", "cem")
    async with (
        Participant("ana", members=members, restarted=False, **traced) as ana,
        Participant("ben", members=members, restarted=False, **traced) as ben,
        Participant("cem", members=members, restarted=False, **traced, **NETWORK) as cem,
    ):
        readers = [each.reader(topic) for each in (ana, ben, cem)]
        writer = await matched(ana, topic, 3)
        await until(lambda: local(ana, ben))
        for number, size in enumerate(sizes):
            await write(writer, bytearray(frame(number % 50, size)))
        assert await writer.flush(DEADLINE_S) == {}
        for reader in readers:
            samples = await take(reader, len(sizes))
            if order == Unordered():
                samples.sort(key=lambda sample: sample.number)
            assert {type(sample.data) for sample in samples} == {bytes}
            assert [each.data for each in samples] == [
                frame(n % 50, s) for n, s in enumerate(sizes)
            ]
        assert (local(ana, cem), local(cem, ben)) == (None, None)
    assert audit(TableSource(sink.table()))[0].verdict is Verdict.VALID


@pytest.mark.parametrize("how", ["setting", "variable", "impairment"])
@in_a_loop
async def test_one_member_can_refuse_local_links(how, monkeypatch):
    members = free_members("ana", "ben")
    options = {"setting": NETWORK, "impairment": {"impairment": Impairment(seed=1)}}.get(how, {})
    async with Participant("ana", members=members, restarted=False) as ana:
        if how == "variable":
            monkeypatch.setenv("ORDERWIRE_LOCAL_LINK", "0")
        async with Participant("ben", members=members, restarted=False, **options) as ben:
            reader = ben.reader(TOPIC)
            (await matched(ana, TOPIC)).write(frame(1))
            assert (await reader.read(DEADLINE_S)).data == frame(1)
            assert ana._endpoint.connections.handshakes.shared_features[ben.id] == 0
            assert (local(ana, ben), slots(ana)) == (None, {})


@pytest.mark.needs("root")
@pytest.mark.parametrize("stranger", ["user", "namespace", "uninvited"])
@in_a_loop
async def test_only_the_invited_member_of_the_same_user_is_paired(stranger):
    if stranger == "user" and os.geteuid():
        pytest.skip("changing the user needs root")
    sent, paired = [], []
    stream = SimpleNamespace(
        tunnelled=False, host="127.0.0.1", local_host="127.0.0.1", send=lambda *a: sent.extend(a)
    )
    host, guest = (Pairing(lambda *pair: paired.append(pair)) for _ in range(2))
    host.invite(1, stream, stream.host)
    _, listener, source = sent
    if stranger == "user":
        os.seteuid(12_345)
        try:
            guest.join(0, memoryview(listener + source))
        finally:
            os.seteuid(0)
    elif stranger == "namespace":  # where the address does not exist
        guest.join(0, memoryview(bytes(16) + source))
    else:
        guest.join(0, memoryview(listener + bytes(16)))
        with paired.pop()[1] as refused:
            assert await asyncio.get_running_loop().sock_recv(refused, 1) == b""
    assert not paired
    guest.join(0, memoryview(listener + source))
    await until(lambda: len(paired) == 2)
    for _, connected in paired:
        assert connected.family == socket.AF_UNIX
        connected.close()
    assert not host._listeners


@in_a_loop
async def test_a_member_that_is_busy_when_invited_is_paired_later(monkeypatch):
    sent, paired = [], []
    stream = SimpleNamespace(
        tunnelled=False, host="127.0.0.1", local_host="127.0.0.1", send=lambda *a: sent.extend(a)
    )
    host, guest = (Pairing(lambda *pair: paired.append(pair)) for _ in range(2))
    host.invite(1, stream, stream.host)
    loop = asyncio.get_running_loop()
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + 10)
    timers_ran = asyncio.Event()
    loop.call_later(0, timers_ran.set)
    await timers_ran.wait()
    _, listener, source = sent
    guest.join(0, memoryview(listener + source))
    assert paired
    await until(lambda: len(paired) == 2)
    for _, connected in paired:
        connected.close()


@in_a_loop
async def test_members_with_credentials_are_paired_until_their_stream_ends(tmp_path):
    ca = Authority(tmp_path, "test")
    options = {name: {"credentials": ca.credentials(name)} for name in ("ana", "ben")}
    async with group(**options) as (ana, ben):
        reader, first = ben.reader(TOPIC), local(ana, ben)
        writer = await matched(ana, TOPIC)
        writer.write(frame(1))
        ben._endpoint.connections.cut(ana.id)
        assert (await reader.read(DEADLINE_S)).data == frame(1)
        await until(lambda: local(ana, ben) not in (None, first))


@pytest.mark.parametrize("order", [Fifo(), CAUSAL], ids=lambda order: order.label)
@in_a_loop
async def test_the_network_repairs_what_a_broken_socket_has_lost(order):
    topic, sizes = Topic("t", order), [10, 62_000, 6_000_000, 10, FRAME, 10]
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(topic)
        writer = await matched(ana, topic)
        for number, size in enumerate(sizes):
            writer.write(frame(number, size))
        local(ben, ana).socket.close()  # with all of that unread
        assert await writer.flush(DEADLINE_S) == {}
        samples = await take(reader, len(sizes))
        assert [each.data for each in samples] == [frame(*each) for each in enumerate(sizes)]
        assert (local(ana, ben), slots(ana)) == (None, {})
        assert ana.counters.retransmitted


@in_a_loop
async def test_a_view_is_read_only_shared_aligned_and_outlives_everything():
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader("frames", zero_copy=True)
        writer = await matched(ana, TOPIC)
        buffer = bytearray(frame(0))
        writer.write(buffer, key="left", headers={"a": "b"})
        buffer.clear()  # the write has neither kept nor locked it
        writer.write(b"small")
        kept, small = (each.data for each in await take(reader, 2))
        assert (kept.readonly, small.readonly, small) == (True, True, b"small")
        assert np.frombuffer(kept, np.uint8).ctypes.data % 64 == 0
        assert sorted(shared_mappings()) == ["r--s", "rw-s"]
        for number in range(1, 20):
            writer.write(frame(number))
            assert (await reader.read(DEADLINE_S)).data == frame(number)
            await writer.flush(DEADLINE_S)
        assert len(slots(ana)) <= 4, "slots are not reused"
    assert kept == frame(0)
    del kept, ana, ben, reader, writer
    assert shared_mappings() == []


@pytest.mark.parametrize("link", [{}, NETWORK], ids=["local", "network"])
@in_a_loop
async def test_zero_copy_arrays_and_decoders(link):
    arrays = Topic("arrays", Fifo(), type=np.ndarray, durability=TransientLocal())
    image = np.arange(480 * 640, dtype=">u4").reshape(480, 640)
    named = np.zeros(3, [("höhe€", "f4")])
    values = [image, np.asfortranarray(image), image[::2], np.float32([]), np.array(7), named]
    async with group(ana={}, ben=link) as (ana, ben):
        viewing, copying = ben.reader(arrays, zero_copy=True), ana.reader(arrays)
        lengths = ben.reader(
            "arrays", order=Fifo(), zero_copy=True, decode=lambda view: view.nbytes
        )
        writer = await matched(ana, arrays, 3)
        for value in values:
            writer.write(value)
            view, copy = (
                (await viewing.read(DEADLINE_S)).data,
                (await copying.read(DEADLINE_S)).data,
            )
            assert (view.dtype, view.shape, view.tobytes()) == (
                value.dtype,
                value.shape,
                value.tobytes(),
            )
            assert (view.flags.writeable, copy.flags.writeable) == (False, True)
            assert not view.flags.owndata or value.nbytes < 100
            assert (await lengths.read(DEADLINE_S)).data > value.nbytes


@in_a_loop
async def test_a_reader_that_keeps_views_blocks_no_writer():
    count = 2 * shared_memory.SLOTS_MAX
    async with group(ana={}, ben={}, cem={}) as (ana, ben, cem):
        hoarding, other = (each.reader(TOPIC, zero_copy=True) for each in (ben, cem))
        writer = await matched(ana, TOPIC, 2)
        for number in range(count):
            writer.write(frame(number, 70_000))
            view = (await other.read(DEADLINE_S)).data
            assert (view, type(view.obj).__name__) == (frame(number, 70_000), "mmap")
            assert await writer.flush(DEADLINE_S) == {}
        assert len(local(ana, ben).borrowed) == shared_memory.HELD_SLOTS_MAX
        kept = [each.data for each in await take(hoarding, count)]
        assert kept == [frame(number, 70_000) for number in range(count)]
        del kept
        await until(lambda: not local(ana, ben).borrowed)


@pytest.mark.parametrize("fault", ["full pool", "no memfd"])
@in_a_loop
async def test_without_a_slot_the_socket_carries_the_payload(fault, monkeypatch):
    if fault == "full pool":
        monkeypatch.setattr(shared_memory, "POOL_BYTES_MAX", 0)
    else:
        monkeypatch.setattr(shared_memory, "_memfd", lambda: os.dup(-1))
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(TOPIC, zero_copy=True)
        writer = await matched(ana, TOPIC)
        sizes = [9_000_000, 5, FRAME, FRAME, 5]
        for number, size in enumerate(sizes):
            await write(writer, frame(number, size))
        views = [each.data for each in await take(reader, len(sizes))]
        assert views == [frame(*each) for each in enumerate(sizes)]
        assert (slots(ana), ana.counters.retransmitted) == ({}, 0)


@in_a_loop
async def test_a_member_cannot_map_payloads_for_others():
    secret = Topic("secret", Fifo())
    async with group(ana={}, ben={}, cem={}) as (ana, ben, cem):
        readers = [ben.reader(TOPIC), cem.reader(TOPIC)]
        private = cem.reader(secret)
        public_writer, secret_writer = await matched(ana, TOPIC, 2), await matched(ana, secret)
        public_writer.write(frame(1))
        for reader in readers:
            await reader.read(DEADLINE_S)
        await public_writer.flush(DEADLINE_S)
        secret_writer.write(frame(2))
        assert (await private.read(DEADLINE_S)).data == frame(2)
        (mapped,) = local(ben, ana)._mappings._mappings.values()
        assert (mapped.find(frame(1), 0) >= 0, mapped.find(frame(2, 100), 0)) == (True, -1)


@in_a_loop
async def test_a_member_cannot_map_the_end_of_an_earlier_payload():
    secret = Topic("secret", Fifo())
    async with group(ana={}, ben={}, cem={}) as (ana, ben, cem):
        public, private = ben.reader(TOPIC), cem.reader("*")
        public_writer, secret_writer = await matched(ana, TOPIC, 2), await matched(ana, secret)
        secret_writer.write(b"secret" * 50_000)
        await private.read(DEADLINE_S)
        await until(lambda: all(map(ana._endpoint.pool._is_free, slots(ana))))
        public_writer.write(bytes(200_000))
        await public.read(DEADLINE_S)
        (mapped,) = local(ben, ana)._mappings._mappings.values()
        assert mapped.find(b"secret", 0) == -1


@in_a_loop
async def test_steady_traffic_is_acknowledged_without_a_flush():
    """A killed reader would otherwise be reported to have missed minutes of samples."""
    async with group(ana={}, ben={}) as (ana, ben):
        ben.reader(TOPIC)
        writer = await matched(ana, TOPIC)
        (lane,) = ana._endpoint.link(ben.id).lanes.values()
        while lane.outbound.settled < 2:
            assert writer.write(b"x").number < 500
            await asyncio.sleep(0.01)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@in_a_loop
async def test_a_view_that_a_forked_child_may_have_is_not_overwritten():
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(TOPIC, zero_copy=True)
        writer = await matched(ana, TOPIC)
        writer.write(frame(1))
        sample = await reader.read(DEADLINE_S)
        parent, child = socket.socketpair()
        with parent, child:
            if not (pid := os.fork()):
                try:
                    parent.close()
                    child.recv(1)  # until the parent has written again
                    os._exit(int(sample.data != frame(1)))
                finally:
                    os._exit(2)
            del sample
            await writer.flush(DEADLINE_S)
            await until(lambda: not local(ana, ben).borrowed)
            writer.write(frame(2))
            assert (await reader.read(DEADLINE_S)).data == frame(2)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


@in_a_loop
async def test_kept_views_need_no_descriptors():
    async with group(ana={}):
        pass  # uvloop reserves a descriptor when it first uses TCP
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(TOPIC, zero_copy=True)
        writer = await matched(ana, TOPIC)
        for number in range(10):
            writer.write(frame(number))
        kept = [each.data for each in await take(reader, 10)]
        await writer.flush(DEADLINE_S)
    assert shared_mappings() == ["r--s"] * 10
    assert len(os.listdir("/proc/self/fd")) <= before
    assert kept == [frame(number) for number in range(10)]


@pytest.mark.parametrize("link", [{}, NETWORK], ids=["local", "network"])
@in_a_loop
async def test_zero_copy_arrays_are_aligned(link):
    topic = Topic("arrays", Fifo(), type=np.ndarray)
    async with group(ana={}, ben=link) as (ana, ben):
        reader = ben.reader(topic, zero_copy=True)
        writer = await matched(ana, topic)
        for count in (5, 5_000, 20_000, 100_000):
            for key in ("a", "ab", "abc"):
                writer.write(np.arange(count, dtype="f8"), key=key)
                array = (await reader.read(DEADLINE_S)).data
                assert (array.flags.aligned, array.flags.writeable) == (True, False)
                assert np.array_equal(array, np.arange(count))


@pytest.mark.parametrize("link", [{}, NETWORK], ids=["local", "network"])
@in_a_loop
async def test_frames_that_are_written_together_reach_an_idle_reader(link, monkeypatch):
    monkeypatch.setattr("orderwire.messaging.transport.channel.CATCH_UP_NS", 10**12)
    topic, image = Topic("cameras", CAUSAL), bytes(1920 * 1080 * 3)
    async with group(ana={}, ben=link) as (ana, ben):
        reader = ben.reader(topic, zero_copy=True)
        writer = await matched(ana, topic)
        for camera in range(8):
            writer.write(image, key=bytes([camera]))
        assert await writer.flush(DEADLINE_S) == {}
        assert [each.key[0] for each in await take(reader, 8)] == list(range(8))


@pytest.mark.parametrize("buffer_bytes", [212_992, 4 << 20], ids=["default", "raised"])
@pytest.mark.parametrize("size", [30_000, 100_000], ids=["socket", "shared"])
@in_a_loop
async def test_an_urgent_domain_passes_two_transfers_that_share_the_socket(
    size, buffer_bytes, monkeypatch
):
    monkeypatch.setattr(datagram, "SOCKET_BUFFER_BYTES", buffer_bytes)
    topics = [Topic(name, Fifo(domain=name)) for name in ("scans", "maps", "alarms")]
    arrivals, count = [], 7_000_000 // size
    async with group(ana={}, ben={}) as (ana, ben):
        for topic in topics:
            ben.reader(topic, callback=lambda sample: arrivals.append(sample.topic))
        *transfers, alarms = [await matched(ana, topic) for topic in topics]
        for writer in transfers:
            for _ in range(count):
                writer.write(bytes(size))
        alarms.write(b"stop")
        await until(lambda: len(arrivals) == 2 * count + 1)
    assert arrivals.index("alarms") * size < 4_000_000
    assert arrivals.index("maps") * size < 4_000_000


@in_a_loop
async def test_idle_slots_are_freed_on_both_sides(monkeypatch):
    monkeypatch.setattr(shared_memory, "IDLE_S", 0.01)
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(TOPIC)
        (await matched(ana, TOPIC)).write(frame(1))
        assert shared_mappings()
        await reader.read(DEADLINE_S)
        await until(lambda: not shared_mappings())


@pytest.mark.parametrize("size", [100, FRAME, 20_000_000])
@in_a_loop
async def test_a_holding_reader_stops_the_writer_and_misses_nothing(size):
    async with group(ana={}, ben={}) as (ana, ben):
        reader = ben.reader(TOPIC, overflow=Overflow.HOLD, queue_samples_max=1)
        writer, written = await matched(ana, TOPIC), 0
        lane = next(iter(ben._endpoint.link(ana.id).lanes.values()))
        data = bytearray(size)
        while True:
            try:
                for _ in range(1 + 100_000 // size):
                    data[:4] = written.to_bytes(4)
                    writer.write(data)
                    written += 1
            except BufferFullError:
                if lane.paused:
                    break
            await asyncio.sleep(0)
        assert written * size < 60_000_000 + 3 * size
        reader._limit = 65_536
        async with asyncio.timeout(DEADLINE_S):
            for number in range(written):
                assert (await anext(reader)).data[:4] == number.to_bytes(4)
        assert (await writer.flush(DEADLINE_S), ana.counters.retransmitted) == ({}, 0)


@pytest.mark.parametrize("killed", ["writer", "reader"])
@in_a_loop
async def test_a_killed_member_leaves_nothing_behind(killed):
    members, topic = free_members("ana", "ben"), Topic("t", Unordered())
    async with AsyncExitStack() as stack:
        ben = await start(stack, "ben", members)
        ana = await stack.enter_async_context(Participant("ana", members=members, restarted=False))
        await until(lambda: ana._endpoint.link(1).local)
        if killed == "writer":
            reader = ana.reader(topic, zero_copy=True)
            await ben.do("write", topic.order, topic="t", count=1, bytes=FRAME)
            view = (await reader.read(DEADLINE_S)).data
        else:
            await ben.do("read", topic.order, topic="t", by="callback")
            writer = await matched(ana, topic)
            ben.process.send_signal(signal.SIGSTOP)
            writer.write(bytes(FRAME))
        assert shared_mappings()
        ben.process.kill()
        await until(lambda: not ana.connected and not ana._endpoint.link(1).local)
        if killed == "writer":
            assert view == bytes(FRAME)
            del view
        else:
            assert await writer.flush(DEADLINE_S) == {"ben": 1}
        assert shared_mappings() == []
        assert "@orderwire" not in Path("/proc/thread-self/net/unix").read_text()


@in_a_loop
async def test_members_of_a_busy_host_are_paired_although_a_tunnel_connected_first(monkeypatch):
    monkeypatch.setattr(MemberDialler, "_connect", lambda *_: asyncio.Event().wait())
    attach = DiscoveryTransport.attach  # On loopback, a member would use no rendezvous server.
    monkeypatch.setattr(
        DiscoveryTransport,
        "attach",
        lambda *given, **options: attach(*given, **options | {"now": True}),
    )
    address = free_members("seed")["seed"]
    joining = {"domain": "busy", "seeds": [address]}
    async with (
        Participant("seed", listen=address, **joining),
        Participant("ana", **joining) as ana,
        Participant("ben", **joining) as ben,
    ):
        reader = ben.reader(TOPIC)
        writer = await matched(ana, TOPIC)
        assert ana._endpoint.connections.is_tunnelled(ben.id)
        await until(lambda: local(ana, ben) and local(ben, ana))
        frames = [frame(size, size) for size in (1, 1_400, 60_000, 600_000, 20)]
        for each in frames:
            await write(writer, each)
        assert await writer.flush(DEADLINE_S) == {}
        assert [sample.data for sample in await take(reader, len(frames))] == frames
        assert slots(ana)
