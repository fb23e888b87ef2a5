"""Metrics as plain data, read from a component's own counters when it is scraped."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TypeAlias, TypeVar

import msgspec

_T = TypeVar("_T")
Probe: TypeAlias = Callable[[], Sequence[_T] | Awaitable[Sequence[_T]]]
Labels: TypeAlias = dict[str, str]
Values: TypeAlias = float | Iterable[tuple[Labels, float]]


class Family(msgspec.Struct, array_like=True):
    """All series of one metric."""

    name: str
    kind: str
    """`counter`, `gauge` or `histogram`."""
    help: str
    samples: list[tuple[str, Labels, float]]
    """Name suffix, labels and value."""


class MetricSource(msgspec.Struct, frozen=True):
    """What a component reports. The functions run on its event loop and may be coroutines."""

    metrics: Probe[Family]
    unready: Probe[str] = tuple
    """The reasons why it should get no traffic."""
    unhealthy: Probe[str] = tuple
    """The reasons why it should be restarted."""
    blocked: Callable[[], tuple[str, Sequence[Family]] | None] = lambda: None
    """Runs in another thread. If the loop is known to be blocked: why, and the metrics left."""


def gauge(name: str, help: str, values: Values) -> Family:
    """Return the metric `orderwire_NAME`."""
    return Family(f"orderwire_{name}", "gauge", help, _samples("", values))


def counter(name: str, help: str, values: Values) -> Family:
    """Return the metric `orderwire_NAME_total`."""
    return Family(f"orderwire_{name}", "counter", help, _samples("_total", values))


def by(label: str, values: Mapping[str, float]) -> list[tuple[Labels, float]]:
    """Turn each key into the value of one label."""
    return [({label: key}, value) for key, value in values.items()]


def _samples(suffix: str, values: Values) -> list[tuple[str, Labels, float]]:
    if isinstance(values, int | float):
        return [(suffix, {}, float(values))]
    return [(suffix, labels, float(value)) for labels, value in values]
