"""One member of the ordering comparisons: publishes, replies and writes a log.

The node prints `ready`, reads the start time (CLOCK_MONOTONIC, ns) from standard input and
publishes for the given time. After one more input line it writes the log that `order_analysis.py`
reads and prints `done`. `--order` names an Orderwire algorithm or another system.

With `--flood COUNT` it publishes COUNT messages at full speed instead, and writes its start time,
its end time and the order of its deliveries.
"""

import argparse
import asyncio
import contextlib
import ctypes
import json
import ssl
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

from clients import DdsTopic, zenoh_session

from orderwire import (
    Credentials,
    DeltaCausal,
    Fifo,
    Order,
    Participant,
    Published,
    SelectiveTotal,
    Topic,
    TotalGroup,
    TotalGroupSettings,
    Unordered,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay

PORT = 7_800
RELAY_PORT = 7_801
NO_CAUSE = (-1, -1)


def order_of(name: str, lifetime_ms: float) -> Order:
    """Return the order that this name of the catalog stands for."""
    if name == "fifo":
        return Fifo(lifetime_ms=lifetime_ms)
    if name == "unordered":
        return Unordered(lifetime_ms=lifetime_ms)
    if name == "bounded-jang":
        return DeltaCausal(lifetime_ms=lifetime_ms)
    return Published(algorithm=name, lifetime_ms=lifetime_ms)


class Member:
    """What one member sends and is given."""

    def __init__(self, me: int, members: int) -> None:
        self.me = me
        self.members = members
        self.log: list[tuple[Any, ...]] = []
        self.sent = 0
        self.write: Any = None
        self.lock = threading.RLock()
        """Blocking clients deliver in their own thread; a hop to the loop would add latency."""

    def publish(self, cause: tuple[int, int] = NO_CAUSE) -> None:
        """Send the next message."""
        with self.lock:
            number = self.sent
            self.sent += 1
            self.log.append(("s", number, time.monotonic()))
            self.write(json.dumps([self.me, number, *cause]).encode())

    def take(self, data: bytes) -> None:
        """Log a delivery; at most one member replies to each message."""
        sender, number, cause_sender, cause_number = json.loads(data)
        replier = (sender + number) % self.members
        with self.lock:
            self.log.append(("d", sender, number, cause_sender, cause_number, time.monotonic()))
            if sender != self.me and cause_sender < 0 and replier == self.me:
                self.publish((sender, number))

    def take_in_thread(self, messages: Iterable[bytes]) -> None:
        """Deliver the messages of a blocking iterator."""

        def work() -> None:
            for message in messages:
                self.take(message)

        threading.Thread(target=work, daemon=True).start()


def addresses(options: argparse.Namespace) -> list[str]:
    """Where each member is."""
    network = options.own_ip.rpartition(".")[0]
    return [f"{network}.{each + 1}" for each in range(options.members)]


def credentials(options: argparse.Namespace, name: object) -> Credentials | None:
    """Return a certificate from `--keys`, or None for plaintext."""
    if (keys := options.keys) is None:
        return None
    return Credentials.load(cert=keys / f"{name}.pem", key=keys / f"{name}.key", ca=keys / "ca.pem")


@contextlib.asynccontextmanager
async def participant(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Take part with a topic of the family of causal orders."""
    hosts = {str(each): f"{host}:{PORT}" for each, host in enumerate(addresses(options))}
    topic = Topic("t", order=order_of(options.order, options.lifetime_ms))
    async with Participant(
        str(options.me), members=hosts, insecure=True, restarted=False
    ) as taking_part:
        taking_part.reader(topic, callback=lambda sample: member.take(sample.data))
        writer = taking_part.writer(topic)
        member.write = writer.write
        await writer.wait_matched(options.members, timeout_s=30)
        yield


@contextlib.asynccontextmanager
async def total_group(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Take part in a totally ordered group."""
    where = (addresses(options)[0], RELAY_PORT)
    relay = None
    if options.me == 0:
        relay = await ChannelRelay.open(where, credentials=credentials(options, "hub"))
    group = await TotalGroup.join(
        f"{where[0]}:{RELAY_PORT}",
        me=options.me,
        members=options.members,
        bind=options.own_ip,
        settings=TotalGroupSettings(
            credentials=credentials(options, options.me), insecure=not options.keys
        ),
    )
    waiting: asyncio.Queue[bytes] = asyncio.Queue()
    member.write = waiting.put_nowait

    async def write() -> None:
        while True:
            await group.write(await waiting.get())

    async def read() -> None:
        async for message in group:
            member.take(message.payload)

    tasks = [asyncio.create_task(write()), asyncio.create_task(read())]
    yield
    for task in tasks:
        task.cancel()
    await group.close()
    if relay is not None:
        await relay.close()


@contextlib.asynccontextmanager
async def total_topic(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Use a `SelectiveTotal` topic, with all members as voters or with a separate relay."""
    hosts = {str(each): f"{host}:{PORT}" for each, host in enumerate(addresses(options))}
    if options.order == "voters":
        topic = Topic("t", SelectiveTotal(voters=tuple(hosts)))
    else:
        topic = Topic("t", SelectiveTotal(relay=f"{options.hub_ip}:{RELAY_PORT}"))
    security = {"credentials": credentials(options, options.me), "insecure": not options.keys}
    async with Participant(str(options.me), members=hosts, **security) as taking_part:
        taking_part.reader(topic, callback=lambda sample: member.take(sample.data))
        writer = taking_part.writer(topic)
        waiting: asyncio.Queue[bytes] = asyncio.Queue()
        member.write = waiting.put_nowait

        async def write() -> None:
            while True:
                data = await waiting.get()
                await writer.drain()
                writer.write(data)

        await writer.wait_matched(options.members, timeout_s=30)
        task = asyncio.create_task(write())
        yield
        task.cancel()


@contextlib.asynccontextmanager
async def raft(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Replicate a log with PySyncObj, in its own thread."""
    from pysyncobj import SyncObj, SyncObjConf, replicated

    loop = asyncio.get_running_loop()
    hosts = [f"{host}:{PORT}" for host in addresses(options)]

    class Log(SyncObj):  # type: ignore[misc]
        @replicated  # type: ignore[untyped-decorator]
        def append(self, data: bytes) -> None:
            loop.call_soon_threadsafe(member.take, data)

    settings = SyncObjConf(
        commandsQueueSize=1_000_000,
        appendEntriesPeriod=0.01,
        autoTickPeriod=0.001,  # its own, 50 ms, would be most of the delay
        # A member that lags would get a snapshot instead of messages: they would count as lost.
        logCompactionMinEntries=10**9,
        logCompactionMinTime=10**9,
    )
    log = Log(hosts[options.me], [each for each in hosts if each != hosts[options.me]], settings)
    while not log.isReady():
        await asyncio.sleep(0.05)
    member.write = log.append
    yield
    log.destroy()


@contextlib.asynccontextmanager
async def closed_process_group(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Join a group of Corosync, through libcpg."""
    library = ctypes.CDLL("libcpg.so.4")
    loop = asyncio.get_running_loop()

    class Name(ctypes.Structure):
        _fields_ = (("length", ctypes.c_uint32), ("value", ctypes.c_char * 128))

    class Part(ctypes.Structure):
        _fields_ = (("base", ctypes.c_char_p), ("size", ctypes.c_size_t))

    deliver = ctypes.CFUNCTYPE(
        None,
        ctypes.c_uint64,
        ctypes.POINTER(Name),
        ctypes.c_uint32,
        ctypes.c_uint32,
        ctypes.c_void_p,
        ctypes.c_size_t,
    )

    class Callbacks(ctypes.Structure):
        _fields_ = (("deliver", deliver), ("change", ctypes.c_void_p))

    def delivered(handle: int, group: Any, node: int, pid: int, data: int, size: int) -> None:
        member.take(ctypes.string_at(data, size))

    callbacks = Callbacks(deliver(delivered), None)
    handle = ctypes.c_uint64()
    while library.cpg_initialize(ctypes.byref(handle), ctypes.byref(callbacks)) != CPG_OK:
        await asyncio.sleep(0.2)
    group = Name(1, b"t")
    while library.cpg_join(handle, ctypes.byref(group)) != CPG_OK:
        await asyncio.sleep(0.05)
    joined = ctypes.c_int()
    entries = (ctypes.c_uint32 * 3 * CPG_MEMBERS_MAX)()
    while joined.value < options.members:
        await asyncio.sleep(0.05)
        library.cpg_membership_get(handle, ctypes.byref(group), entries, ctypes.byref(joined))
    socket = ctypes.c_int()
    assert library.cpg_fd_get(handle, ctypes.byref(socket)) == CPG_OK
    loop.add_reader(socket.value, lambda: library.cpg_dispatch(handle, CPG_ALL))
    waiting: asyncio.Queue[bytes] = asyncio.Queue()
    member.write = waiting.put_nowait

    async def write() -> None:
        while True:
            data = await waiting.get()
            part = Part(data, len(data))
            while library.cpg_mcast_joined(handle, CPG_AGREED, ctypes.byref(part), 1) != CPG_OK:
                await asyncio.sleep(0.001)

    task = asyncio.create_task(write())
    yield
    task.cancel()
    loop.remove_reader(socket.value)
    library.cpg_finalize(handle)


@contextlib.asynccontextmanager
async def nats_server(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Publish and subscribe at one NATS server."""
    import nats

    tls = None
    if keys := options.keys:
        tls = ssl.create_default_context(cafile=keys / "ca.pem")
        tls.load_cert_chain(keys / f"{options.me}.pem", keys / f"{options.me}.key")
    client = await nats.connect(f"nats://{options.hub_ip}:4222", tls=tls)

    async def heard(message: Any) -> None:
        member.take(message.data)

    await client.subscribe("t", cb=heard, pending_msgs_limit=-1, pending_bytes_limit=-1)
    await client.flush()
    waiting: asyncio.Queue[bytes] = asyncio.Queue()
    member.write = waiting.put_nowait

    async def write() -> None:
        while True:
            await client.publish("t", await waiting.get())

    task = asyncio.create_task(write())
    yield
    task.cancel()
    await client.close()


@contextlib.asynccontextmanager
async def cyclone_dds(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Read and write a reliable DDS topic."""
    topic = DdsTopic()
    member.take_in_thread(topic.read())
    topic.open_writer(options.members)
    member.write = topic.write
    yield


@contextlib.asynccontextmanager
async def zenoh_mesh(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Join a full mesh of Zenoh peers."""
    import zenoh

    hosts = [f"{host}:{PORT}" for host in addresses(options)]
    with zenoh_session(hosts[options.me], hosts[: options.me]) as session:
        subscriber = session.declare_subscriber("t", zenoh.handlers.FifoChannel(100_000))
        member.take_in_thread(sample.payload.to_bytes() for sample in subscriber)
        publisher = session.declare_publisher("t", congestion_control=zenoh.CongestionControl.BLOCK)
        member.write = publisher.put
        while len(session.info.peers_zid()) < options.members - 1:
            await asyncio.sleep(0.05)
        yield


@contextlib.asynccontextmanager
async def zmq_mesh(options: argparse.Namespace, member: Member) -> AsyncIterator[None]:
    """Join a full mesh of ZeroMQ PUB/SUB sockets with unbounded queues."""
    import zmq

    context = zmq.Context()
    publisher, subscriber = context.socket(zmq.XPUB), context.socket(zmq.SUB)
    publisher.hwm = subscriber.hwm = 0
    publisher.setsockopt(zmq.XPUB_VERBOSE, 1)
    publisher.bind(f"tcp://{options.own_ip}:{PORT}")
    subscriber.subscribe(b"")
    for host in addresses(options):
        if host != options.own_ip:
            subscriber.connect(f"tcp://{host}:{PORT}")
    member.take_in_thread(iter(subscriber.recv, None))
    for _ in range(options.members - 1):
        publisher.recv()  # one subscription per other member

    def write(data: bytes) -> None:
        publisher.send(data)
        member.take(data)

    member.write = write
    yield


CPG_MEMBERS_MAX = 128
CPG_OK, CPG_ALL, CPG_AGREED = 1, 2, 2
"""Corosync's CS_OK, CS_DISPATCH_ALL and CPG_TYPE_AGREED."""
SYSTEMS = {
    "selective-total": total_group,
    "voters": total_topic,
    "separate-relay": total_topic,
    "pysyncobj": raft,
    "cpg": closed_process_group,
    "nats": nats_server,
    "dds": cyclone_dds,
    "zenoh": zenoh_mesh,
    "zmq": zmq_mesh,
}
"""What is not an order of the causal family."""


async def line() -> str:
    """Return the next line of standard input."""
    return await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)


async def flood(options: argparse.Namespace, member: Member) -> None:
    """Write as fast as it is let; wait for everything."""
    order: list[int] = []
    everything = asyncio.Event()
    total = options.flood * options.members
    loop = asyncio.get_running_loop()

    def take(data: bytes) -> None:
        order.append(int.from_bytes(data[:8], "big"))
        if len(order) == total:
            loop.call_soon_threadsafe(everything.set)

    member.take = take  # type: ignore[method-assign]
    rest = bytes(options.size - 8)
    async with SYSTEMS[options.order](options, member):
        await asyncio.sleep(0.5)
        print("ready", flush=True)
        start = int(await line()) / 1e9
        await asyncio.sleep(max(0.0, start - time.monotonic()))
        began = time.monotonic()
        for number in range(options.flood):
            member.write((options.me << 32 | number).to_bytes(8, "big") + rest)
            if not number % 100:
                await asyncio.sleep(0)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(everything.wait(), options.seconds)
        told = {"began": began, "ended": time.monotonic(), "order": order}
        Path(options.out_file).write_text(json.dumps(told), encoding="utf-8")
        print("done", flush=True)
        await line()


async def live(options: argparse.Namespace) -> None:
    """Be one member."""
    member = Member(options.me, options.members)
    if options.flood:
        await flood(options, member)
        return
    async with SYSTEMS.get(options.order, participant)(options, member):
        await asyncio.sleep(0.5)
        print("ready", flush=True)
        start = int(await line()) / 1e9
        turn = 0
        while (now := time.monotonic()) < start + options.seconds:
            if now >= start + turn * options.interval_ms / 1e3:
                member.publish()
                turn += 1
            due = start + turn * options.interval_ms / 1e3
            await asyncio.sleep(max(0.0, due - time.monotonic()))
        await line()
        with member.lock:
            member.write = lambda data: None  # a reply sent now would be missing from the log
            Path(options.out_file).write_text(json.dumps(member.log), encoding="utf-8")
        print("done", flush=True)


def main() -> None:
    """Read the arguments of the harness."""
    parser = argparse.ArgumentParser(description="one member of the ordering probe")
    parser.add_argument("me", type=int)
    parser.add_argument("members", type=int)
    parser.add_argument("seconds", type=float)
    parser.add_argument("interval_ms", type=float)
    parser.add_argument("own_ip")
    parser.add_argument("hub_ip")
    parser.add_argument("out_file")
    parser.add_argument("--order", default="bounded-jang", help="algorithm or system")
    parser.add_argument("--lifetime-ms", type=float, default=1_000.0, help="message lifetime Δ")
    parser.add_argument("--flood", type=int, default=0, help="messages to send at full speed")
    parser.add_argument("--size", type=int, default=200, help="message size of a flood")
    parser.add_argument("--keys", type=Path, help="certificates for total order and NATS")
    asyncio.run(live(parser.parse_args()))


if __name__ == "__main__":
    main()
