"""The commands of an order book, their topic, and the state that they build."""

import argparse
import hashlib
import logging
from typing import Literal

from msgspec import Struct

from orderwire import Participant, Persistent, SelectiveTotal, Topic, Trace


class Place(Struct, tag=True):
    """A limit order. Its price is in cents."""

    id: str
    side: Literal["buy", "sell"]
    price: int
    quantity: int


class Cancel(Struct, tag=True):
    """Removes what is left of an order."""

    id: str
    order: str


ORDER = SelectiveTotal(voters=("a", "b", "c"), group="book")
COMMANDS = Topic("book/commands", ORDER, type=Place | Cancel, durability=Persistent())


class Book(Struct):
    """Matches orders by price and then by arrival, so its state depends on the commands' order."""

    resting: dict[str, Place] = {}
    commands: int = 0
    traded: int = 0
    digest: str = ""
    """A hash of all command ids in their order, with which to compare replicas."""

    def apply(self, command: Place | Cancel) -> int:
        """Return the quantity that a command has traded."""
        self.commands += 1
        self.digest = hashlib.sha256(f"{self.digest} {command.id}".encode()).hexdigest()[:16]
        if isinstance(command, Cancel):
            self.resting.pop(command.order, None)
            return 0
        sign, left = 1 if command.side == "buy" else -1, command.quantity
        offers = [each for each in self.resting.values() if each.side != command.side]
        for offer in sorted(offers, key=lambda each: sign * each.price):
            if not left or sign * offer.price > sign * command.price:
                break
            quantity = min(left, offer.quantity)
            left -= quantity
            offer.quantity -= quantity
            if not offer.quantity:
                del self.resting[offer.id]
        if left:
            self.resting[command.id] = Place(command.id, command.side, command.price, left)
        self.traded += command.quantity - left
        return command.quantity - left


def arguments(description: str) -> argparse.ArgumentParser:
    """Return the options that replicas and clients share."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("name", help="the participant's name; a, b and c are the voters")
    parser.add_argument("--address", default="127.0.0.1:9092", help="that of `orderwire up`")
    parser.add_argument("--insecure", action="store_true", help="allow other hosts without TLS")
    parser.add_argument("--trace", metavar="FOLDER", help="write a trace for `orderwire audit`")
    parser.add_argument("--verbose", action="store_true", help="log the group's views")
    return parser


def participant(options: argparse.Namespace) -> Participant:
    level = logging.INFO if options.verbose else logging.WARNING
    logging.basicConfig(level=level, format="%(asctime)s %(message)s")
    trace = Trace(run="service", path=options.trace) if options.trace else None
    return Participant(
        options.name,
        address=options.address,
        state=f"{options.name}.votes" if options.name in ORDER.voters else None,
        insecure=options.insecure,
        trace=trace,
    )
