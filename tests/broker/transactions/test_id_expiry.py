"""A transactional id expires only while its broker runs."""

from orderwire.base import NS_PER_MS
from orderwire.broker.retention_clock import RetentionClock, Uptime
from orderwire.broker.transactions.coordinator import TransactionCoordinator
from orderwire.broker.transactions.model import (
    Transaction,
    TransactionCounters,
    TransactionSettings,
)

DAY_MS, STOPPED_MS = 86_400_000, 1_700_000_000_000


def test_a_shutdown_of_three_weeks_expires_no_id():
    clock, started_ms = RetentionClock(), STOPPED_MS + 21 * DAY_MS
    uptime = Uptime(seen_ms=STOPPED_MS, latest_ms=STOPPED_MS)
    clock.start(uptime, started_ms, started_ms, is_restored=False)
    coordinator = TransactionCoordinator(TransactionSettings(), TransactionCounters(), clock)
    coordinator.replay("x", Transaction(1, (7, 0), 10_000, STOPPED_MS))
    coordinator.start(started_ms * NS_PER_MS)
    for hour in range(7 * 24 + 1):
        assert coordinator.get("x") is not None
        now_ms = started_ms + hour * DAY_MS // 24
        clock.observe(now_ms, now_ms)
        coordinator.wake(now_ms * NS_PER_MS)
    assert coordinator.get("x") is None
