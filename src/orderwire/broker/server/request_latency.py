"""A histogram of the time from reading a request to sending its response."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.kafka.apis import API_BY_KEY
from orderwire.net.monitoring.families import Family, Labels

SAMPLE_INTERVAL_NS = 10 * NS_PER_MS
"""A connection times one request at a time, with this pause in between."""
UNSPACED_REQUESTS = 16
"""The first requests have no pause, so that short connections are timed beyond their handshake."""
_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0)


class DurationHistogram:
    """Durations in buckets."""

    def __init__(self) -> None:
        self._counts = [0] * (len(_BOUNDS_S) + 1)
        self._sum_ns = 0

    def observe(self, elapsed_ns: int) -> None:
        """Add a sample."""
        self._counts[bisect_left(_BOUNDS_S, elapsed_ns / NS_PER_S)] += 1
        self._sum_ns += elapsed_ns

    def samples(self, labels: dict[str, str]) -> Iterator[tuple[str, Labels, float]]:
        """Yield the series of a Prometheus histogram."""
        total = 0
        for count, bound in zip(self._counts, (*_BOUNDS_S, "+Inf"), strict=True):
            total += count
            yield "_bucket", labels | {"le": str(bound)}, total
        yield "_count", labels, total
        yield "_sum", labels, self._sum_ns / NS_PER_S


class RequestLatency:
    """The sampled requests of one broker, by API key."""

    def __init__(self) -> None:
        self._by_key: defaultdict[int, DurationHistogram] = defaultdict(DurationHistogram)

    def observe(self, key: int, elapsed_ns: int) -> None:
        """Add a sample."""
        if key in API_BY_KEY:
            self._by_key[key].observe(elapsed_ns)

    def family(self) -> Family:
        """Return the histogram."""
        samples = [
            sample
            for key, histogram in self._by_key.items()
            for sample in histogram.samples({"api": API_BY_KEY[key].name})
        ]
        help = "Time from request to response, sampled."
        return Family("orderwire_request_seconds", "histogram", help, samples)
