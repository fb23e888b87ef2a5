"""The demo's steps in order. Spark starts only after the last message with a deadline."""

import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any, Protocol

import msgspec
from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from orderwire.demo.brokers import REPLICAS, DemoBrokers
from orderwire.demo.chat_log import read_chat
from orderwire.demo.children import Child
from orderwire.demo.conference import READY_SECONDS_MAX, Conference
from orderwire.demo.floor import trade
from orderwire.demo.history import NOT_TOLD, ProducedMessage
from orderwire.demo.script import MEMBER_NAMES, STATION_NAMES, utterances_of
from orderwire.demo.settings import (
    ANALYSIS_SECONDS_MAX,
    CHAT_TOPIC,
    CONTROL,
    IMPAIRMENT,
    KAFKA_SECONDS_MAX,
    MESSAGE_BYTES,
    ORDERED,
    SHIFT_SECONDS_MAX,
    SPARK_START_SECONDS_MAX,
    TEXT_TOPIC,
    TRACE_TOPIC,
    AnalystSettings,
)
from orderwire.net.child_process import reap_async, spawn_async
from orderwire.records.names import ALIASES_TOPIC
from orderwire.server.service import ChildError

_FIRST_RESULT_MESSAGES = 1_000
"""Chat messages sent before the first comparison of the two groups is printed."""
_SHARED_MODULES = "orderwire.cli.broker, orderwire.demo.member, orderwire.trace.publish"


class DemoProgress(Protocol):
    """Where the demo reports what it is doing. `detail` holds the current step's counters."""

    detail: str

    def step(self, text: str) -> None:
        """Begin a step."""

    def line(self, text: str) -> None:
        """Report an intermediate result."""


class Demo:
    """One run of the demo, which writes only below `folder`."""

    def __init__(
        self,
        run: str,
        folder: Path,
        text: bytes,
        members: int,
        seed: int,
        display: DemoProgress,
        has_cell: bool = False,
    ) -> None:
        """With `has_cell`, the members are the stations of a plant, which also has a robot cell."""
        self._has_cell = has_cell
        self._names = (STATION_NAMES if has_cell else MEMBER_NAMES)[:members]
        self._run = run
        self._folder = folder
        self._logs = folder / "logs"
        self._text = text
        self._text_path = folder / "text.txt"
        self._members = members
        self._seed = seed
        self._display = display
        self._children: list[Child] = []

    async def run(self) -> dict[str, Any]:
        """Run every step, stop all processes and return the JSON result.

        Raises CancelledError after SIGINT or SIGTERM; OrderwireError or OSError if a step fails.
        """
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(
                number, self._interrupt, asyncio.current_task()
            )
        self._logs.mkdir()
        self._text_path.write_bytes(self._text)  # The original may be a pipe, or may change.
        async with contextlib.AsyncExitStack() as stack:
            brokers = await self._start_brokers(stack)
            try:
                return await self._scenes(brokers)
            except KafkaException as error:
                raise ChildError(f"a request to the brokers failed: {error}") from error
            finally:
                for child in self._children:
                    child.kill()
                await asyncio.gather(*(child.stop() for child in self._children))

    def _interrupt(self, task: asyncio.Task[Any] | None) -> None:
        if task is not None and not task.cancelling():
            task.cancel()

    async def _start_brokers(self, stack: contextlib.AsyncExitStack) -> DemoBrokers:
        self._display.step("starting ZooKeeper and three active-active brokers")

        async def fill_bytecode_cache() -> None:
            """Otherwise the processes that start together would each compile."""
            command = [sys.executable, "-c", f"import {_SHARED_MODULES}"]
            warm_up = await spawn_async(command, self._logs / "imports.log")
            await reap_async(warm_up, READY_SECONDS_MAX)

        started, _ = await _together(
            DemoBrokers.start(self._folder / "brokers", stack), fill_bytecode_cache()
        )
        assert isinstance(started, DemoBrokers)
        return started

    async def _scenes(self, brokers: DemoBrokers) -> dict[str, Any]:
        display, bootstrap = self._display, brokers.cluster.bootstrap
        display.line(f"brokers listen on {bootstrap}")
        display.step("creating topics")
        await asyncio.to_thread(_prepare_topics, bootstrap, self._members)
        prefix = f"text-{self._run}-"
        display.step(f"starting {self._members} members and a guest")
        conference = await Conference.gather(
            run=self._run,
            count=self._members,
            brokers=bootstrap,
            text_path=self._text_path,
            impairment=msgspec.structs.replace(IMPAIRMENT, seed=1_000 * self._seed),
            folder=self._logs,
            started=self._children,
            names=self._names,
        )
        try:
            sent = await asyncio.to_thread(_write_text, bootstrap, self._text, prefix)
            await conference.ready()
            await self._run_traffic(conference, brokers)
            analyst = await self._start_analyst(bootstrap)
            display.step("starting Spark; running the order book and killing its relay")
            zookeeper = brokers.cluster.zookeeper
            book, cell, _ = await _together(
                trade(self._run, zookeeper, self._folder, self._logs, self._children),
                self._run_cell(analyst),
                conference.leave(),
            )
        finally:
            await conference.close()
        display.step("replaying the log, as a late joiner and with a Kafka client")
        chat = await read_chat(bootstrap, utterances_of(self._text), conference.read_live)

        def show(message: dict[str, Any]) -> None:
            display.step(message["text"])

        await analyst.wait_for("listening", SPARK_START_SECONDS_MAX, show)
        await analyst.wait_for("ingested", ANALYSIS_SECONDS_MAX, show)
        display.step("comparing the replicas")
        replicas = await brokers.found(TEXT_TOPIC, sent, prefix)
        await analyst.send(
            {"replicas": replicas, "floor": book, "received": conference.received, "chat": chat}
        )
        answer, _ = await _together(
            analyst.wait_for("found", ANALYSIS_SECONDS_MAX, show), brokers.close()
        )
        if cell is not None:
            await cell.stop()
        found: dict[str, Any] = answer["found"]
        found["discovery"] |= msgspec.to_builtins(conference.discovery)
        for group in (ORDERED, CONTROL):
            found[group]["early_replies"] = conference.early_replies(group)
        return found

    async def _run_traffic(self, conference: Conference, brokers: DemoBrokers) -> None:
        display = self._display
        display.step("sending over a lossy network; killing and restarting the guest and a broker")
        compared = False

        def compare() -> None:
            nonlocal compared
            if not compared:
                compared = True
                display.line(
                    "first result, replies read before the message they answer:"
                    f" ordered {conference.early_replies(ORDERED):,},"
                    f" control {conference.early_replies(CONTROL):,}"
                )

        def count(sent: int, read: int) -> None:
            display.detail = f"{sent:,} lines sent, {read:,} lines and periodic frames read"
            if sent >= _FIRST_RESULT_MESSAGES:
                compare()

        await _together(conference.talk(count), brokers.lose_one(TEXT_TOPIC))
        compare()
        await conference.quiesce()

    async def _run_cell(self, analyst: Child) -> Child | None:
        """Run the cell's shift and report it to the analyst. Its process then serves the log."""
        if not self._has_cell:
            return None
        self._display.line("robot cell: cutting the uplink, erasing a spool, overheating the motor")
        folder = str(self._folder / "cell")
        cell = await Child.start("cell", "orderwire.demo.cell.shift", folder, self._logs)
        self._children.append(cell)
        finished = await cell.wait_for("finished", SHIFT_SECONDS_MAX)
        await analyst.send(finished["shift"])
        return cell

    async def _start_analyst(self, bootstrap: str) -> Child:
        settings = AnalystSettings(
            run=self._run,
            members=list(self._names),
            brokers=bootstrap,
            folder=str(self._folder),
            text_path=str(self._text_path),
            has_cell=self._has_cell,
        )
        analyst = await Child.start("analyst", "orderwire.demo.analyst", settings, self._logs)
        self._children.append(analyst)
        return analyst


async def _together(*steps: Awaitable[Any]) -> list[Any]:
    """Run steps concurrently. The first failure cancels the others and is raised unwrapped."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _prepare_topics(brokers: str, members: int) -> None:
    """Create the run's topics: one partition per member for the trace, otherwise one."""
    admin = AdminClient({"bootstrap.servers": brokers, "log_level": 2})
    partitions = {TRACE_TOPIC: members + 1, CHAT_TOPIC: 1, ALIASES_TOPIC: 1, TEXT_TOPIC: 1}
    topics = [NewTopic(topic, count, REPLICAS) for topic, count in partitions.items()]
    for future in admin.create_topics(topics, operation_timeout=KAFKA_SECONDS_MAX).values():
        future.result(KAFKA_SECONDS_MAX)


def _write_text(brokers: str, text: bytes, prefix: str) -> list[ProducedMessage]:
    """Write the text to its durable topic in messages of 100 bytes; return each outcome.

    Keys identify the messages, for the audit of the replicas. [S004:sec.4]
    """
    sent: list[ProducedMessage] = []
    producer = Producer(
        {"bootstrap.servers": brokers, "acks": "all", "enable.idempotence": True, "log_level": 2}
    )
    for number, at in enumerate(range(0, len(text), MESSAGE_BYTES)):
        one = ProducedMessage(f"{prefix}{number}", 0, "text", -1, time.monotonic())
        sent.append(one)

        def acknowledged(
            error: KafkaError | None, message: Message, one: ProducedMessage = one
        ) -> None:
            one.answered_s = time.monotonic()
            if error is None:
                offset = message.offset()
                one.offset = NOT_TOLD if offset is None else offset
            else:
                one.error = str(error)

        while True:
            with contextlib.suppress(BufferError):
                producer.produce(
                    TEXT_TOPIC,
                    text[at : at + MESSAGE_BYTES],
                    f"<{one.name}>".encode(),
                    on_delivery=acknowledged,
                )
                break
            producer.poll(0.1)
        producer.poll(0)
    left = producer.flush(KAFKA_SECONDS_MAX)
    failed = [one.error for one in sent if one.error]
    if left or failed:
        raise ChildError(
            f"the text was not fully acknowledged: {failed[0] if failed else 'timeout'}"
        )
    return sent
