"""Joining, subscribing and waiting for readers in the publish/subscribe commands."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

from orderwire.cli.output import escape_controls, progress
from orderwire.cli.running import first_of
from orderwire.participant import Order, Overflow, Participant, Reader, Sample, Writer
from orderwire.participant.subscriber import subscribing
from orderwire.participant.subscriber.following import ORDERS_MAX as ORDERS_MAX
from orderwire.persistence.durability import Durability, TransientLocal
from orderwire.persistence.names import kafka_name, topic_name
from orderwire.recorder.upload.brokers import REQUEST_S, kafka

INCOMPATIBLE_CHECK_S = 0.1
SILENT_WAIT_S = 1.0
"""A longer wait for readers is reported."""


@contextlib.asynccontextmanager
async def joined(participant: Participant, stop: asyncio.Event) -> AsyncIterator[Participant]:
    """Open the participant, or raise InterruptedError as soon as `stop` is set."""
    async with contextlib.AsyncExitStack() as stack:
        logger = logging.getLogger(subscribing.__name__)
        logger.addFilter(_is_unexpected)
        stack.callback(logger.removeFilter, _is_unexpected)
        await first_of(stack.enter_async_context(participant), stop.wait())
        if stop.is_set():
            raise InterruptedError("interrupted while joining")
        if participant.http is not None:
            progress(f"serving metrics on http://{participant.http}/metrics")
        yield participant


def _is_unexpected(record: logging.LogRecord) -> bool:
    """A command that holds writers also reads those with a lifetime, and reports their drops."""
    return "cannot hold the writers" not in record.msg


async def either_name(participant: Participant, name: str) -> str:
    """Return `shop/orders` for `shop.orders` if the log has that topic, and none of this name."""
    brokers, other = participant._brokers, topic_name(name)
    if (
        other is None
        or other == name
        or brokers.servers is None
        or not find_spec("confluent_kafka")
    ):
        return name
    try:
        admin = brokers.client(kafka().admin.AdminClient, {})
        existing = (await asyncio.to_thread(admin.list_topics, timeout=REQUEST_S)).topics
    except kafka().KafkaException:  # live samples need no broker
        return name
    if name not in existing or kafka_name(name) in existing:
        return name
    progress(f"using the topic {other}, which the log stores as {name}")
    return other


def subscribe(
    participant: Participant,
    patterns: Sequence[str],
    order: Order | None,
    callback: Callable[[Sample], Any],
    *,
    own: bool = True,
    durability: Durability | None = None,
    hold: bool = False,
) -> list[Reader]:
    """Pass each sample to the callback once, however many of the patterns match it.

    With `hold`, the writers of orders without a lifetime wait for a full queue.
    """

    def deliver(earlier: Sequence[Reader], sample: Sample) -> Any:
        if any(reader.pattern.matches(sample.topic) for reader in earlier):
            return None
        return callback(sample)

    readers: list[Reader] = []
    overflow = _holding(order) if hold else None
    for pattern in patterns:
        once = partial(deliver, tuple(readers)) if readers else callback
        readers.append(
            participant.reader(
                pattern,
                order=order,
                callback=once,
                own=own,
                durability=durability,
                overflow=overflow,
            )
        )
    return readers


def adopt_writers(
    participant: Participant,
    patterns: Sequence[str],
    callback: Callable[[Sample, Order], None],
    *,
    hold: bool = False,
) -> list[Reader]:
    """Subscribe in every order that a matching writer uses, with the history that it keeps."""

    def deliver(index: int, sample: Sample) -> None:
        order = readers[index].order
        assert order is not None
        if not any(reader.pattern.matches(sample.topic) for reader in readers[:index]):
            callback(sample, order)

    overflow = _holding(None) if hold else None
    readers = [
        participant.reader(
            pattern,
            durability=TransientLocal(),
            callback=partial(deliver, index),
            overflow=overflow,
        )
        for index, pattern in enumerate(patterns)
    ]
    return readers


def _holding(order: Order | None) -> Overflow | None:
    """Return `Overflow.HOLD` unless the order has a lifetime."""
    return Overflow.HOLD if order is None or order.lifetime_ns is None else None


async def report_incompatible(readers: Sequence[Reader]) -> None:
    """Warn about each writer whose order differs from the readers', until cancelled."""
    reported: set[str] = set()
    while True:
        current = {text for reader in readers for text in reader.incompatible}
        for text in sorted(current - reported):
            progress(
                f"warning: {escape_controls(text)}; use the same --order, --lifetime-ms and "
                "--domain"
            )
        reported = current
        await asyncio.sleep(INCOMPATIBLE_CHECK_S)


async def wait_for_readers(writers: Collection[Writer], count: int, hint: str = "") -> None:
    """Wait until every writer has `count` readers, and name each topic that causes a delay."""
    if not count:
        return
    for writer in writers:
        try:
            await writer.wait_matched(count, SILENT_WAIT_S)
        except TimeoutError:
            progress(
                f"waiting for readers of {writer.topic.name} with order {writer.topic.order.label}:"
                f" {writer.matched} of {count} matched{hint}"
            )
            await writer.wait_matched(count)
