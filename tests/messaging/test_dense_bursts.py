"""A burst stays open for one span, and for a few more while its writer is very fast."""

import asyncio
from types import SimpleNamespace

import pytest

from orderwire.base import NS_PER_MS, NS_PER_S, NS_PER_US
from orderwire.messaging.bursts.sending import Coalescer, OutletState
from orderwire.messaging.causal.core.pdu import Sent
from orderwire.net.clock import GroupClock


class Carrier:
    """Records the number of samples in each burst."""

    def __init__(self):
        self.bursts = []

    def admit(self, outlet, size, samples):
        return outlet.destinations

    def burst_bytes(self, destinations, lifetime_ns):
        return 1 << 20

    def submit(self, parts, destinations, counts, times, lifetime_ns, at_once):
        self.bursts.append(counts[1])
        return Sent(0, times[1], destinations, 0)


def bursts_of(pauses_us, lifetime_ns=NS_PER_S):
    """Write after each pause. Return the sizes of the bursts after the lone first message."""
    carrier, outlet, elapsed_ns = Carrier(), OutletState(), NS_PER_S
    outlet.destinations = 0b10
    clock = GroupClock(origin_ns=0, monotonic_ns=lambda: elapsed_ns)
    channel = SimpleNamespace(full=False)

    async def write():
        nonlocal elapsed_ns
        coalescer = Coalescer(carrier, channel, lambda now: (0, now), clock, lifetime_ns, 0)
        for pause_us in (0, *pauses_us):
            elapsed_ns += pause_us * NS_PER_US
            coalescer.write(outlet, b"sample", None, None, None, None)
        coalescer.flush()

    asyncio.run(write())
    assert sum(carrier.bursts) == len(pauses_us) + 1
    return carrier.bursts[1:]


@pytest.mark.parametrize(
    ("pause_us", "lifetime_ms", "samples"),
    [
        pytest.param(40, 1_000, 26, id="one span below the dense rate"),
        pytest.param(10, 1_000, 401, id="four spans above it"),
        pytest.param(10, 32, 201, id="a sixteenth of the lifetime"),
        pytest.param(10, 8, 51, id="also of a short one"),
        pytest.param(1, 1_000, 1_001, id="one span that has enough samples"),
    ],
)
def test_the_size_of_a_burst(pause_us, lifetime_ms, samples):
    assert bursts_of([pause_us] * 2_100, lifetime_ms * NS_PER_MS)[:2] == [samples] * 2


def test_a_pause_ends_a_dense_burst():
    assert bursts_of([10] * 100 + [1_500]) == [100, 1]
