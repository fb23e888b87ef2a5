"""Converts an advertised `Order.key` back to its order, and to the API's name for messages."""

import re
from contextlib import suppress
from functools import lru_cache
from urllib.parse import unquote

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.messaging.qos import (
    SEATED,
    DeltaCausal,
    Fifo,
    Order,
    Published,
    SelectiveTotal,
    Unordered,
)
from orderwire.messaging.subscriptions import ANY_DOMAIN
from orderwire.messaging.total.core.settings import Delivery

_KEY = re.compile(r"([\w-]+)\(([^)]*)\)/?(.*)")
_CLASSES: dict[str, type[Order]] = {"fifo": Fifo, "unordered": Unordered}
_DEFAULTS = {
    "algorithm": None,
    "lifetime_ms": None,
    "clock_error_ms": 1,
    "tag_bytes_max": None,
    "max_cb": None,
    "domain": "",
    "group": None,
    "voters": (),
    "delivery": Delivery.PREACK.value,
}
"""The settings in a key, each with the value that `order_name` omits."""


def order_from_key(key: str) -> Order:
    """Return an order with this `Order.key`. Raises LocalProtocolError if there is none."""
    try:
        if found := _KEY.fullmatch(key):
            order = _build(*found.groups())
            if order.key == key:
                return order
    except (KeyError, ValueError, OverflowError, msgspec.ValidationError):
        pass
    raise LocalProtocolError(f"unknown order {key!r}")


def _build(algorithm: str, arguments: str, name: str) -> Order:
    given = dict(each.split("=") for each in arguments.split(","))
    if algorithm == SEATED:
        voters = tuple(map(unquote, given["voters"].split("+"))) if "voters" in given else ()
        return SelectiveTotal(group=name, voters=voters, delivery=Delivery(given["delivery"]))
    given = {key: value for key, value in given.items() if value != "None"}
    fields: dict[str, object] = {"domain": name}
    if "lifetime_ns" in given:
        fields["lifetime_ms"] = int(given.pop("lifetime_ns")) / NS_PER_MS
    if algorithm in _CLASSES:
        return msgspec.convert(fields, _CLASSES[algorithm])
    fields["clock_error_ms"] = int(given.pop("epsilon_ns")) / NS_PER_MS
    fields |= {bound: int(value) for bound, value in given.items()}
    if algorithm == "bounded-jang" and "lifetime_ms" in fields and "max_cb" not in fields:
        return msgspec.convert(fields, DeltaCausal)
    return msgspec.convert(fields | {"algorithm": algorithm}, Published)


@lru_cache(1_024)
def order_settings(key: str) -> tuple[str, dict[str, object]]:
    """Return the class of an order and its settings, or just a key that is unknown here."""
    with suppress(LocalProtocolError):
        order = order_from_key(key)
        return type(order).__name__, msgspec.to_builtins(msgspec.structs.asdict(order))
    return "any order" if key == ANY_DOMAIN else key, {}


def setting_text(value: object) -> str:
    """Format a setting as it is written in Python."""
    return f"{value:.15g}" if isinstance(value, float) else repr(value)


@lru_cache(1_024)
def order_name(key: str) -> str:
    """Return an order's class with the settings that distinguish its key from others."""
    kind, fields = order_settings(key)
    given = [
        f"{name}={setting_text(fields[name])}"
        for name, default in _DEFAULTS.items()
        if fields.get(name, default) != default
    ]
    return f"{kind}({', '.join(given)})" if given else kind
