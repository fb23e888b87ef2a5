"""How commands and bridges open a participant and subscribe to several patterns."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any

from orderwire.messaging.participant import Participant
from orderwire.messaging.qos import Order
from orderwire.messaging.reader import Overflow, Reader
from orderwire.messaging.samples import Sample
from orderwire.messaging.subscriber import subscribing
from orderwire.net.waiting import first_of
from orderwire.records.durability import Durability, TransientLocal


@contextlib.asynccontextmanager
async def opened(participant: Participant, stop: asyncio.Event) -> AsyncIterator[Participant]:
    """Open the participant, or raise InterruptedError as soon as `stop` is set."""
    async with contextlib.AsyncExitStack() as stack:
        logger = logging.getLogger(subscribing.__name__)
        logger.addFilter(_is_unexpected)
        stack.callback(logger.removeFilter, _is_unexpected)
        await first_of(stack.enter_async_context(participant), stop.wait())
        if stop.is_set():
            raise InterruptedError("interrupted while joining")
        yield participant


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Filter out the log warning that a reader cannot hold its writers.

    A command that holds writers also reads those with a lifetime, and reports their drops.
    """
    return record.msg != subscribing.CANNOT_HOLD_WARNING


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
