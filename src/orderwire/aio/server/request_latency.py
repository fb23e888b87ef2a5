"""A histogram of the time from reading a request to sending its response."""

from bisect import bisect_left
from collections import Counter

from orderwire.aio.monitoring.families import Family, Labels
from orderwire.broker.wire.apis import API_BY_KEY
from orderwire.kernel import NS_PER_MS, NS_PER_S

SAMPLE_INTERVAL_NS = 10 * NS_PER_MS
"""A connection times one request at a time, with this pause in between."""
UNSPACED_REQUESTS = 16
"""The first requests have no pause, so that short connections are timed beyond their handshake."""
_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0)


class RequestLatency:
    """The sampled requests of one broker, by API key."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[int, int]] = Counter()
        self._sums_ns: Counter[int] = Counter()

    def observe(self, key: int, elapsed_ns: int) -> None:
        """Add a sample."""
        if key in API_BY_KEY:
            self._counts[key, bisect_left(_BOUNDS_S, elapsed_ns / NS_PER_S)] += 1
            self._sums_ns[key] += elapsed_ns

    def family(self) -> Family:
        """Return the histogram."""
        samples: list[tuple[str, Labels, float]] = []
        for key, sum_ns in self._sums_ns.items():
            api, total = {"api": API_BY_KEY[key].name}, 0
            for bucket, bound in enumerate((*_BOUNDS_S, "+Inf")):
                total += self._counts[key, bucket]
                samples.append(("_bucket", api | {"le": str(bound)}, total))
            samples += [("_count", api, total), ("_sum", api, sum_ns / NS_PER_S)]
        help = "Time from request to response, sampled."
        return Family("orderwire_request_seconds", "histogram", help, samples)
