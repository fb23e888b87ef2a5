"""Joining, subscribing and waiting for readers in the publish/subscribe commands."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Sequence
from importlib.util import find_spec

from orderwire.cli.shell.output import escape_controls, progress
from orderwire.messaging.metrics import start_monitor
from orderwire.messaging.subscriber.commands import opened
from orderwire.participant import Participant, Reader, Writer
from orderwire.records.names import kafka_name, topic_name
from orderwire.spool.upload.brokers import REQUEST_S, kafka

INCOMPATIBLE_CHECK_S = 0.1
SILENT_WAIT_S = 1.0
"""A longer wait for readers is reported."""


@contextlib.asynccontextmanager
async def joined(
    participant: Participant, stop: asyncio.Event, *, records: bool = False
) -> AsyncIterator[Participant]:
    """Like `opened`, and print the address of the participant's metrics.

    A command that `records` continues while that address is unavailable.
    """
    address, participant.http = participant.http, None
    async with opened(participant, stop), contextlib.AsyncExitStack() as stack:
        if address is not None:
            monitor = start_monitor(address, participant, participant._readers, records=records)
            stack.push_async_callback(asyncio.to_thread, monitor.close)
            participant.http = monitor.address
            if monitor.is_listening:
                progress(f"serving metrics on http://{participant.http}/metrics")
        yield participant


async def either_name(participant: Participant, name: str) -> str:
    """Return `shop/orders` for `shop.orders` if the log has that topic, and none of this name."""
    brokers = participant._brokers
    other = topic_name(name)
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
