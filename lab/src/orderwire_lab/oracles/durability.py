"""Checks a persistent reader's deliveries against the true order, ignoring record metadata."""

from collections.abc import Collection, Iterator, Sequence


def violations(
    delivered: Sequence[int], required: Collection[int], predecessors: Sequence[int]
) -> Iterator[str]:
    """Describe each duplicate, order violation and missing message.

    Messages are numbered from 0. `predecessors[n]` is the bit mask of all that precede message n.
    """
    seen = overtaken = 0
    for message in delivered:
        if seen >> message & 1:
            yield f"duplicate: message {message}"
        elif overtaken >> message & 1:
            yield f"order: message {message} follows one of its successors"
        seen |= 1 << message
        overtaken |= predecessors[message]
    for message in sorted(set(required).difference(delivered)):
        yield f"missing: message {message}"
