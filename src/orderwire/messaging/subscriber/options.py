"""Validates the arguments of `Participant.reader`."""

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

from orderwire.base import LocalProtocolError
from orderwire.base.patterns import Pattern
from orderwire.messaging.qos import Order, SelectiveTotal
from orderwire.messaging.reader import QUEUE_BYTES_MAX, Overflow
from orderwire.messaging.subscriber.following import ANY_ORDER
from orderwire.messaging.topics import Decode, Topic
from orderwire.records.durability import Durability, TransientLocal, Volatile


class ReaderRequest(NamedTuple):
    """The pattern, order and decoder that a reader requests."""

    pattern: Pattern
    order: Order
    decode: Decode | None


def asked_for(pattern: Topic | str, order: Order | None, decode: Decode | None) -> ReaderRequest:
    """Resolve a reader's topic or pattern, order and decoder. Raises LocalProtocolError."""
    if isinstance(pattern, Topic):
        if order is not None or decode is not None:
            raise LocalProtocolError(
                f"reader of topic {pattern.name!r}: order= and decode= have no effect, they"
                " come from the topic"
            )
        return ReaderRequest(Pattern(pattern.name), pattern.order, pattern.decode)
    if not isinstance(order, Order | None):
        raise LocalProtocolError(
            f"order={order!r} of reader({pattern!r}) must be Unordered(), Fifo(), "
            "DeltaCausal(lifetime_ms=…), Published(algorithm=…) or SelectiveTotal(); omit it to "
            "follow the writers' order"
        )
    return ReaderRequest(Pattern(pattern), ANY_ORDER if order is None else order, decode)


def wants_history(pattern: Topic | str, durability: Durability | None) -> bool:
    """Return whether a reader requests `TransientLocal`. Raises `LocalProtocolError`."""
    if durability is None:
        return isinstance(pattern, Topic) and isinstance(pattern.durability, TransientLocal)
    if isinstance(pattern, Topic):
        raise LocalProtocolError(
            f"reader of topic {pattern.name!r}: durability= has no effect, it comes from the topic"
        )
    if not isinstance(durability, Volatile | TransientLocal):
        raise LocalProtocolError(
            f"durability={durability!r} must be Volatile() or TransientLocal(); to read the log "
            "of Persistent topics, pass start="
        )
    return isinstance(durability, TransientLocal)


def check_options(
    callback: Callable[..., Any] | None,
    on_error: Callable[..., Any] | None,
    asked: ReaderRequest,
    overflow: Overflow | None,
    queue_samples_max: int,
    in_thread: bool,
    queue_bytes_max: int = QUEUE_BYTES_MAX,
) -> Overflow:
    """Reject invalid or ineffective options, and return the overflow policy.

    Raises LocalProtocolError.
    """
    if callback is None and (on_error is not None or in_thread):
        raise LocalProtocolError("on_error= and in_thread= have no effect without callback=")
    for what, function, takes in (
        ("callback", callback, "one sample"),
        ("on_error", on_error, "an error and a sample"),
        ("decode", asked.decode, "the data"),
    ):
        if function is not None and not callable(function):
            raise LocalProtocolError(f"{what}={function!r} must be a function of {takes}")
    if inspect.isgeneratorfunction(callback) or inspect.isasyncgenfunction(callback):
        raise LocalProtocolError(f"callback={callback!r} would never run; remove its `yield`")
    total = isinstance(asked.order, SelectiveTotal)
    if overflow is None:
        overflow = Overflow.HOLD if total else Overflow.DROP_OLDEST
    if not isinstance(overflow, Overflow):
        raise LocalProtocolError(
            f"overflow={overflow!r} must be Overflow.DROP_OLDEST, Overflow.DROP_NEWEST or "
            "Overflow.HOLD"
        )
    if overflow is Overflow.HOLD and asked.order.lifetime_ns is not None:
        raise LocalProtocolError(
            f"overflow=Overflow.HOLD requires an order without a lifetime, but the messages of "
            f"{asked.order.label} would expire while they wait; use Fifo(), Unordered(), "
            "Published(algorithm=…) or SelectiveTotal() without lifetime_ms, or omit overflow="
        )
    if in_thread and inspect.iscoroutinefunction(callback):
        raise LocalProtocolError("in_thread=True has no effect on a coroutine function")
    if not isinstance(queue_samples_max, int) or queue_samples_max < 1:
        raise LocalProtocolError(f"queue_samples_max={queue_samples_max!r} must be at least 1")
    if not isinstance(queue_bytes_max, int) or queue_bytes_max < 1:
        raise LocalProtocolError(f"queue_bytes_max={queue_bytes_max!r} must be at least 1")
    return overflow
