"""A member process: writes, reads and makes requests through the public API, and records it all.

The argument is a `MemberSpec` as JSON. Each line of input is a command, and the end of input closes
the participant. One asyncio program drives both APIs: it makes the blocking calls in threads.
"""

import asyncio
import contextlib
import inspect
import itertools
import json
import logging
import math
import multiprocessing
import os
import re
import sys
import time
import traceback
import zlib
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgspec

import orderwire as ow
import orderwire.sync
from orderwire.net.clock import GroupClock
from orderwire_lab.chaos.journal import Journal, LogListener
from orderwire_lab.chaos.pubsub.local import KeptViews, is_shared, unix_peers
from orderwire_lab.chaos.pubsub.plan import MEMBERS, PubsubPlan, TopicPlan
from orderwire_lab.chaos.pubsub.transfers import TransferCommands
from orderwire_lab.chaos.rounds import weighted

EXIT_REJOIN = 3
"""The participant could not join or was excluded from discovery, so it needs a restart."""
REFUSED_BYTES = 600_000
LIFETIME_MS = 500
_WRITE_PAUSE_S = 0.5
_CALL_TIMEOUT_S = 1.0
_COMMIT_PAUSE_S = 0.3
_LINKS_PAUSE_S = 1.0
_REPLY_SHARE = 0.04
"""Share of the received samples that trigger a write at once, which builds causal chains."""
_SAMPLES_PER_KEY = 4
_SIZES = {0: 780, 1_000: 120, 5_000: 50, 30_000: 20, 64_000: 10, 100_000: 10}
_SIZES |= {400_000: 5, 1_500_000: 3, 5_000_000: 2}
_PERSISTENT_BYTES_MAX = 100_000
_FIELDS_BYTES_MAX = 30_000
"""Bounds the line of JSON at the start of a payload."""
_BURSTS = {1: 60, 2: 25, 4: 14, 30: 1}
_PACED_SHARE = 0.015
_PACED_SAMPLES, _PACED_PAUSE_S = 20, 0.005
"""Some writes start a series of single small samples, which take the path of header prediction."""
_IN_FLIGHT_BYTES = 1_500_000
_HELD_SAMPLES = 4
_TOTAL_BYTES_MAX = 40_000
"""Larger persistent samples may be replayed out of order around a view change."""
_HOLE_WARNING = re.compile(r"samples from .* are missing in")
_Receive = Callable[[ow.Sample, int], None]


class MemberSpec(msgspec.Struct, frozen=True):
    """What a member needs to know."""

    name: str
    incarnation: int
    plan: PubsubPlan
    folder: str
    options: dict[str, Any]
    """Arguments of `Participant`, with `credentials` as paths."""
    wall_offset_s: float = 0.0
    resumes: bool = True
    """False while a namesake runs, because a `Position` is for one reader at a time."""


def _order(channel: TopicPlan) -> ow.Order:
    domain = channel.domain
    return {
        "unordered": ow.Unordered(domain=domain),
        "fifo": ow.Fifo(domain=domain),
        "causal": ow.DeltaCausal(lifetime_ms=LIFETIME_MS, domain=domain),
        "published": ow.Published(
            algorithm="kshemkalyani-singhal", lifetime_ms=LIFETIME_MS, domain=f"{domain}-published"
        ),
        "total": ow.SelectiveTotal(group=domain),
    }[channel.order]


def _durability(channel: TopicPlan) -> ow.Durability:
    return {
        "volatile": ow.Volatile(),
        "transient": ow.TransientLocal(),
        "persistent": ow.Persistent(partitions=channel.partitions, mode=channel.mode),
    }[channel.durability]


def _pattern(channel: TopicPlan, durability: str) -> str:
    """Return another pattern for each durability, because `on_drop` names a reader only by that."""
    if durability == channel.durability:
        return f"{channel.name}/*"
    return (
        f"{channel.name}/**" if durability == "transient" else f"*/{channel.name.split('/')[1]}/*"
    )


def _options(spec: MemberSpec) -> dict[str, Any]:
    paths = spec.options.get("credentials")
    return spec.options | ({"credentials": ow.Credentials.load(**paths)} if paths else {})


def _crc(data: bytes | memoryview, key: bytes | None, headers: Mapping[str, bytes] | None) -> int:
    return zlib.crc32(repr((key, sorted((headers or {}).items()))).encode(), zlib.crc32(data))


def _describe(channel: TopicPlan) -> dict[str, Any]:
    return {
        "channel": channel.name,
        "order": channel.order,
        "durability": channel.durability,
        "domain": _order(channel).label,
        "spread": channel.partitions is not None,
    }


class _Source:
    """One generation of a channel's writers, with its counter and vector clock."""

    def __init__(self, journal: Journal, name: str, channel: TopicPlan, generation: int) -> None:
        self.id = f"{journal.process}/{channel.order}-{channel.durability}/w{generation}"
        self.seq = 0
        self.clock: dict[str, int] = {}
        self.writers: dict[str, Any] = {}
        self._journal = journal
        journal.record("writer", id=self.id, name=name, topics=channel.topics, **_describe(channel))

    def open(self, participant: Any, channel: TopicPlan) -> None:
        for name in channel.topics:
            topic = ow.Topic(name, _order(channel), durability=_durability(channel))
            self.writers[name] = participant.writer(topic)

    def sample(
        self, topic: str, size: int, key: bytes | None, headers: dict[str, bytes] | None
    ) -> bytes:
        """Record a write before it happens, and return its payload."""
        self.seq += 1
        fields = {"writer": self.id, "seq": self.seq, "clock": self.clock.copy()}
        data = json.dumps(fields).encode() + b"\n" + Random(self.seq).randbytes(size)
        crc = _crc(data, key, headers)
        self._journal.record("write", topic=topic, key=key and key.decode(), crc=crc, **fields)
        return data


class _Commits:
    """Paces and records the commits of one reader."""

    def __init__(self, journal: Journal, reader: str, *, enabled: bool) -> None:
        self._journal, self._reader = journal, reader
        self._due_at = 0.0 if enabled else math.inf

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    @contextlib.contextmanager
    def recorded(self) -> Iterator[None]:
        self._journal.record("commit", reader=self._reader)
        with contextlib.suppress(TimeoutError):
            yield
            self._journal.record("committed", reader=self._reader)
        self._due_at = time.monotonic() + _COMMIT_PAUSE_S


class _Flow:
    """One member's writers and readers of a channel. It replaces those that raise."""

    def __init__(self, member: "_Member", channel: TopicPlan) -> None:
        self.channel = channel
        self.source: _Source
        self._member = member
        self._journal = member.journal
        self._rng = Random(f"{member.spec.plan.seed}/{member.journal.process}/{channel.name}")
        self._generations = itertools.count()
        self._wake = asyncio.Event()
        self._writing = asyncio.Lock()
        self._volatile: tuple[str, Any] | None = None
        """The id of the open volatile reader, and that reader."""
        self._reopened: set[str] = set()

    async def open_writers(self) -> None:
        member, channel = self._member, self.channel
        source = _Source(self._journal, member.spec.name, channel, next(self._generations))
        await member.call(source.open, member.participant, channel)
        self.source = source

    async def replace(self, source: _Source, error: Exception) -> None:
        async with self._writing:
            if source is self.source:
                self._journal.record("ended", id=source.id, reason=repr(error))
                for writer in source.writers.values():
                    await self._member.call(writer.close)
                await asyncio.sleep(_WRITE_PAUSE_S)
                await self.open_writers()

    async def keep_writing(self) -> None:
        rng, channel = self._rng, self.channel
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(rng.expovariate(1 / _WRITE_PAUSE_S)):
                    await self._wake.wait()
            self._wake.clear()
            if channel.durability not in self._member.written:
                continue
            if self._member.probing:
                for topic in channel.topics:
                    await self.write([0], topic)
            else:
                sizes = [weighted(rng, _SIZES) for _ in range(weighted(rng, _BURSTS))]
                if channel.durability == "persistent":
                    limit = _TOTAL_BYTES_MAX if channel.order == "total" else _PERSISTENT_BYTES_MAX
                    sizes = [min(size, limit) for size in sizes]
                await self.write(sizes)
                if rng.random() < _PACED_SHARE:
                    await self.write_paced()

    async def write_paced(self, first_size: int = 0) -> None:
        topic = self._rng.choice(self.channel.topics)
        for size in [first_size] + [self._rng.choice((0, 300, 5_000))] * _PACED_SAMPLES:
            if self.channel.durability in self._member.written:
                await self.write([size], topic)
                await asyncio.sleep(_PACED_PAUSE_S)

    async def reopen(self, pause_s: float) -> None:
        if self._volatile is not None:
            (me, reader), self._volatile = self._volatile, None
            self._reopened.add(me)
            self._journal.record("ended", id=me, reason="reopened")
            await self._member.call(reader.close)
            await asyncio.sleep(pause_s)
            await self.keep_reading("volatile")

    async def write(self, sizes: list[int], topic: str | None = None) -> None:
        async with self._writing:
            source = self.source
            try:
                await self._member.call(self._write, source, sizes, topic)
            except (ow.BufferFullError, ow.MessageTooLargeError, TimeoutError):
                return
            except (ow.MembershipLostError, ow.PersistenceError) as error:
                failure = error
            else:
                return
        await self.replace(source, failure)

    def _write(self, source: _Source, sizes: list[int], only: str | None) -> None:
        rng, channel = self._rng, self.channel
        # `Counters.late` counts a batch once, so orders with a lifetime write single samples.
        batched = channel.order in ("unordered", "fifo", "total") and rng.random() < 0.2
        for part in [sizes] if batched else [[size] for size in sizes]:
            topic, first = only or rng.choice(channel.topics), source.seq + 1
            keyed = channel.durability == "transient" or rng.random() < 0.3
            owner = source.id if topic == channel.topics[0] else "shared"
            key = f"{owner}:{first // _SAMPLES_PER_KEY}".encode() if keyed else None
            headers = {"first": b"%d" % first} if rng.random() < 0.2 else None
            payloads = [source.sample(topic, size, key, headers) for size in part]
            options = {"timeout_s": _CALL_TIMEOUT_S} if self._member.blocking else {}
            writer = source.writers[topic]
            write, data = (writer.write_many, payloads) if batched else (writer.write, payloads[0])
            try:
                write(data, key=key, headers=headers, **options)
            except Exception:
                for seq in range(first, source.seq + 1):
                    self._journal.record("rejected", writer=source.id, seq=seq)
                raise

    async def keep_flushing(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(0.5, 1.5))
            async with self._writing:
                source, seq = self.source, self.source.seq
            try:
                for topic, writer in source.writers.items():
                    self._record_missed(await self._member.call(writer.flush, _CALL_TIMEOUT_S))
                    self._journal.record("flushed", writer=source.id, topic=topic, seq=seq)
                    if writer.closed:  # excluded after the log had acknowledged all its samples
                        await self._member.call(writer.wait_matched)  # raises the reason
            except TimeoutError:
                pass
            except ow.MessagesDroppedError as error:
                self._record_missed(error.counts)
            except (ow.MembershipLostError, ow.PersistenceError) as error:
                await self.replace(source, error)
            except ow.ClosedError:
                if source is self.source and not self._writing.locked():
                    raise

    def _record_missed(self, counts: Mapping[str, int]) -> None:
        for name, count in counts.items():
            self._journal.record(
                "missed", name=name, count=count, domain=_order(self.channel).label
            )

    async def keep_reading(self, durability: str, *, late: bool = False) -> None:
        member, channel = self._member, msgspec.structs.replace(self.channel, durability=durability)
        options: dict[str, Any] = {"order": _order(channel), "durability": _durability(channel)}
        position = None
        if durability == "persistent":
            if member.spec.name in channel.positions and member.spec.resumes and not late:
                position = f"{channel.name}/{member.spec.name}"
            options["start"] = ow.Position(position) if position else "earliest"
        if follows := durability != "persistent" and member.spec.name in channel.following:
            del options["order"]
        if holds := durability == "volatile" and member.spec.name in channel.holding:
            options |= {"overflow": ow.Overflow.HOLD, "queue_samples_max": _HELD_SAMPLES}
        pattern = _pattern(self.channel, durability)
        member.patterns[pattern] = {"channel": channel.name, "durability": durability}
        # Only a reader without a callback raises when it is excluded or the log fails.
        may_raise = channel.order == "total" or channel.durability == "persistent"
        while True:
            name = (
                f"{channel.order}-{self.channel.durability}/{durability}{next(self._generations)}"
            )
            me = f"{self._journal.process}/{name}"
            fields = {"name": member.spec.name, "late": late, "position": position, "holds": holds}
            self._journal.record("reader", id=me, follows=follows, **fields, **_describe(channel))
            options["zero_copy"] = self._rng.random() < 0.5
            views = KeptViews(self._journal, me) if options["zero_copy"] else None
            receive = partial(self._receive, me, durability, views)
            if not may_raise and self._rng.random() < 0.5:
                options["callback"] = partial(receive, out_of_order=0)
            reader = await member.call(member.participant.reader, pattern, **options)
            if self.channel.durability == "volatile":
                self._volatile = me, reader
            if "callback" in options:
                return
            try:
                commits = _Commits(self._journal, me, enabled=position is not None)
                await (
                    asyncio.to_thread(self._take, reader, receive, commits)
                    if member.blocking
                    else self._read(reader, receive, commits)
                )
            except (ow.MembershipLostError, ow.PersistenceError) as error:
                if me in self._reopened:
                    return
                self._volatile = None
                self._journal.record("ended", id=me, reason=repr(error))
                await member.call(reader.close)
                await asyncio.sleep(_WRITE_PAUSE_S)
            else:
                if me not in self._reopened:
                    self._journal.record("error", text=f"{me} was closed without an exception")
                return

    def _take(self, reader: ow.sync.Reader, receive: _Receive, commits: _Commits) -> None:
        for sample in reader:
            receive(sample, reader.counters.out_of_order)
            if commits.is_due:
                with commits.recorded():
                    reader.commit(_CALL_TIMEOUT_S)
            if (pause_s := self._member.read_from - time.monotonic()) > 0:
                time.sleep(pause_s)

    async def _read(self, reader: ow.Reader, receive: _Receive, commits: _Commits) -> None:
        async for sample in reader:
            receive(sample, reader.counters.out_of_order)
            if commits.is_due:
                with commits.recorded():
                    await reader.commit(_CALL_TIMEOUT_S)
            if (pause_s := self._member.read_from - time.monotonic()) > 0:
                await asyncio.sleep(pause_s)

    def _receive(
        self,
        me: str,
        durability: str,
        views: KeptViews | None,
        sample: ow.Sample,
        out_of_order: int,
    ) -> None:
        if views is not None:
            views.add(sample.data)
        try:
            fields = json.loads(bytes(sample.data[:_FIELDS_BYTES_MAX]).partition(b"\n")[0])
        except ValueError:
            fields = {"writer": "unreadable", "seq": 0, "clock": {}}
        self._journal.record(
            "deliver",
            reader=me,
            writer=fields["writer"],
            seq=fields["seq"],
            topic=sample.topic,
            source=sample.source,
            crc=_crc(sample.data, sample.key, sample.headers),
            size=len(sample.data),
            shared=is_shared(sample.data),
            replayed=sample.replayed,
            dropped_before=sample.dropped_before,
            out_of_order=out_of_order,
        )
        if durability != self.channel.durability or (sample.replayed and durability == "transient"):
            return  # causality passes neither through a history nor around the log
        clock = self.source.clock
        for writer, seq in (fields["clock"] | {fields["writer"]: fields["seq"]}).items():
            clock[writer] = max(seq, clock.get(writer, 0))
        if not sample.replayed and self._rng.random() < _REPLY_SHARE:
            self._member.loop.call_soon_threadsafe(self._wake.set)


class _Member:
    """The participant and its tasks. Methods named `do_…` are the commands."""

    def __init__(self, spec: MemberSpec, journal: Journal) -> None:
        self.spec = spec
        self.journal = journal
        self.blocking = spec.name in spec.plan.blocking
        self.loop = asyncio.get_running_loop()
        self.participant: Any = None
        self.written: list[str] = []
        """The durabilities that are being written."""
        self.probing = False
        self.read_from = 0.0
        """Its readers pause until this `time.monotonic()`."""
        self.patterns: dict[str | None, dict[str, str]] = {}
        """The channel and durability of each reader."""
        self._flows = [_Flow(self, channel) for channel in spec.plan.channels]
        self._service = f"r{spec.plan.number}/echo"
        self._wall_ns, self._monotonic_ns = round(spec.wall_offset_s * 1e9), 0
        """The offsets of the participant's two clocks."""
        self._tasks: list[asyncio.Task[None]] = []
        self._done: asyncio.Future[None] = self.loop.create_future()

    async def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Call a method of either API."""
        if self.blocking:
            return await asyncio.to_thread(function, *args, **options)
        result = function(*args, **options)
        return await result if inspect.isawaitable(result) else result

    async def run(self) -> int:
        self.loop.set_default_executor(ThreadPoolExecutor(64))
        try:
            await self._open()
        except (TimeoutError, ConnectionError, ow.MembershipLostError):
            traceback.print_exc()
            return EXIT_REJOIN
        for flow in self._flows:
            reading = map(flow.keep_reading, flow.channel.readers_of(self.spec.name))
            for work in *reading, flow.keep_writing(), flow.keep_flushing():
                self._start(work)
        self._start(self._keep_requesting())
        self._start(self._watch_links())
        self._start(self._execute_commands())
        self.journal.record("opened")
        try:
            await self._done
        except ow.MembershipLostError:
            traceback.print_exc()
            return EXIT_REJOIN
        for task in self._tasks:
            task.cancel()
        self._record_predicted()
        # A replaced writer may have lost samples of its other topic. The open ones have flushed.
        with contextlib.suppress(ow.PersistenceError):
            await self.call(self.participant.close)
        return 0

    def _record_predicted(self) -> None:
        """Record an internal count for the summary. The checker does not use it."""
        participant = self.participant._inner if self.blocking else self.participant
        count = sum(getattr(domain, "predicted", 0) for domain in participant._domains)
        self.journal.record("predicted", count=count)

    async def _open(self) -> None:
        spec = self.spec
        options = {**_options(spec), "on_drop": self._on_drop, "on_member": self._on_member}
        if any((each.kind, each.member) == ("clock", spec.name) for each in spec.plan.faults):
            options["clock"] = GroupClock(
                wall_ns=lambda: time.time_ns() + self._wall_ns,
                monotonic_ns=lambda: time.monotonic_ns() + self._monotonic_ns,
            )
        if self.blocking:
            self.participant = await self.call(ow.sync.Participant, spec.name, **options)
        else:
            self.participant = await ow.Participant(spec.name, **options).__aenter__()
        await self.call(self.participant.responder, self._service, self._handle)
        for flow in self._flows:
            await flow.open_writers()

        async def block(sample: ow.Sample) -> None:  # on the event loop, with either API
            time.sleep(float(sample.data))

        own = ow.Topic(f"block/{self.journal.process}", ow.Unordered(domain="block"))
        await self.call(self.participant.reader, own, callback=block)
        self._blocker = await self.call(self.participant.writer, own)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        def finished(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) and not self._done.done():
                self._done.set_exception(error)

        self._tasks.append(self.loop.create_task(work))
        self._tasks[-1].add_done_callback(finished)

    async def _execute_commands(self) -> None:
        lines = asyncio.StreamReader()
        await self.loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        async for line in lines:
            command, *arguments = json.loads(line)
            self._start(getattr(self, f"do_{command}")(*arguments))
        self._done.set_result(None)

    def _on_drop(self, drop: ow.Dropped) -> None:
        reader = self.patterns.get(drop.pattern, {"channel": drop.pattern})
        self.journal.record(
            "drop", reason=drop.reason, count=drop.count, domain=drop.domain, **reader
        )

    def _on_member(self, name: str, reachable: bool) -> None:
        self.journal.record("reachable" if reachable else "unreachable", name=name)

    def _handle(self, request: ow.Sample) -> bytes:
        self.journal.record("handled", id=request.data.decode(), name=self.spec.name)
        return f"{request.data.decode()} {self.spec.name}".encode()

    async def _keep_requesting(self) -> None:
        record = self.journal.record
        for number in itertools.count():
            await asyncio.sleep(_WRITE_PAUSE_S)
            me = f"{self.journal.process}/q{number}"
            record("request", id=me, deadline=time.monotonic() + _CALL_TIMEOUT_S)
            try:
                reply = await self.call(
                    self.participant.request, self._service, me.encode(), timeout_s=_CALL_TIMEOUT_S
                )
            except (ow.RequestError, TimeoutError) as error:
                record("unanswered", id=me, error=type(error).__name__)
            else:
                record("reply", id=me, source=reply.source, text=reply.data.decode())

    async def _watch_links(self) -> None:
        known: set[int] = set()
        while True:
            for pid in set(unix_peers()) - known:
                known.add(pid)
                self.journal.record("linked", pid=pid)
            await asyncio.sleep(_LINKS_PAUSE_S)

    async def do_match(self) -> None:
        for flow in self._flows:
            readers = sum(len(flow.channel.readers_of(each)) for each in MEMBERS)
            while True:
                source = flow.source
                try:
                    for writer in source.writers.values():
                        await self.call(writer.wait_matched, readers)
                    break
                except (ow.MembershipLostError, ow.ClosedError) as error:
                    await flow.replace(source, error)
            self.journal.record("matched", id=source.id)
        self.journal.record("ready")

    async def do_write(self, durabilities: list[str]) -> None:
        self.written = durabilities

    async def do_burst(self, sizes: list[int]) -> None:
        """Write these payload sizes to every persistent topic."""
        for flow in self._flows:
            for topic in flow.channel.topics if flow.channel.durability == "persistent" else ():
                await flow.write(sizes, topic)

    async def do_probe(self) -> None:
        """Write only small samples, to every topic."""
        self.probing = True

    async def do_pace(self) -> None:
        """Write paced samples behind a large one, which keeps them in flight."""
        for flow in self._flows:
            if flow.channel.durability == "volatile":
                self._start(flow.write_paced(_IN_FLIGHT_BYTES))

    async def do_reopen(self, pause_s: float) -> None:
        for flow in self._flows:
            self._start(flow.reopen(pause_s))

    async def do_transfer(self, role: str, *arguments: Any) -> None:
        prefix = f"r{self.spec.plan.number}"
        transfers = TransferCommands(self.participant, self.call, self.journal, prefix)
        await getattr(transfers, role)(*arguments)

    async def do_read_late(self) -> None:
        for flow in self._flows:
            if flow.channel.durability != "volatile":
                self._start(flow.keep_reading(flow.channel.durability, late=True))
        await asyncio.sleep(0)
        self.journal.record("reading")

    async def do_block(self, seconds: float) -> None:
        await self.call(self._blocker.write, b"%f" % seconds)

    async def do_pause_reading(self, seconds: float) -> None:
        self.read_from = time.monotonic() + seconds

    async def do_step(self, wall_s: float, monotonic_s: float) -> None:
        self._wall_ns += round(wall_s * 1e9)
        self._monotonic_ns += round(monotonic_s * 1e9)

    async def do_fork(self, seconds: float) -> None:
        """Fork a child that only inherits the descriptors, and one that writes and exits."""
        context = multiprocessing.get_context("fork")
        context.Process(target=time.sleep, args=(seconds,), daemon=True).start()
        journal = Journal(Path(self.spec.folder), f"child@{self.journal.process}")
        channel = next(
            each
            for each in self.spec.plan.channels
            if each.durability == "persistent" and each.order != "total"
        )
        source = _Source(journal, f"child@{self.spec.name}", channel, 0)
        journal.record("ended", id=source.id, reason="it exits without closing")
        warned = context.Event()
        child = context.Process(target=_child, args=(self.spec, channel, source, warned))
        child.start()
        await asyncio.to_thread(child.join)
        if child.exitcode not in (0, EXIT_REJOIN):
            journal.record("error", text=f"exited with status {child.exitcode}")
        elif child.exitcode == 0 and not warned.is_set():
            journal.record("flushed", writer=source.id, topic=channel.topics[0], seq=sys.maxsize)
        self.journal.record("joined")


def _child(spec: MemberSpec, channel: TopicPlan, source: _Source, warned: Any) -> None:
    """An unclosed participant must flush at exit, or log that samples are unacknowledged."""

    def watch(text: str) -> None:
        if "acknowledged" in text:
            warned.set()

    logging.getLogger().addHandler(LogListener(watch, logging.WARNING))
    try:
        source.open(ow.sync.Participant(f"child@{spec.name}", **_options(spec)), channel)
    except (TimeoutError, ConnectionError, ow.MembershipLostError):
        sys.exit(EXIT_REJOIN)
    topic = channel.topics[0]
    for _ in range(5):
        source.writers[topic].write(source.sample(topic, 0, None, None))


def main() -> None:
    """Run one member."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    spec = msgspec.json.decode(sys.argv[1], type=MemberSpec)
    journal = Journal(Path(spec.folder), f"{spec.name}.{spec.incarnation}")

    def watch_holes(text: str) -> None:
        """Record an error if a reader finds a hole that no layer had reported."""
        if _HOLE_WARNING.search(text):
            journal.record("error", text=text)

    logging.getLogger().addHandler(LogListener(watch_holes, logging.WARNING))

    async def run() -> None:
        try:
            status = await _Member(spec, journal).run()
        except Exception as error:
            traceback.print_exc()
            journal.record("error", text=f"unexpected {error!r}")
            status = 1
        os._exit(status)  # threads may still wait in blocking calls

    asyncio.run(run())


if __name__ == "__main__":
    main()
