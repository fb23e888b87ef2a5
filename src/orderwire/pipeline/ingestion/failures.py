"""The failures that an ingest overcomes by itself."""

import logging
import re
from collections.abc import Callable

from orderwire.pipeline.errors import DataLossError
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.log.outages import STUCK_READS, is_outage
from orderwire.pipeline.spark.failures import FAILURES, WORKER_TIMEOUT, cause_of

_LOG = logging.getLogger(__name__)
ATTEMPTS_MAX = 4
"""Consecutive attempts without progress, after failures that a restart may overcome."""
_INTERFERENCE = (WORKER_TIMEOUT, "InterferenceError", "FencedError", "TableChangedError")
_LOSS_IN_TASK = ("DataLossError", "OffsetsWentBackError")
_STORE_OUTAGE = re.compile(
    "AWS Error (NETWORK_CONNECTION|SERVICE_UNAVAILABLE|INTERNAL_FAILURE|SLOW_DOWN|THROTTLING"
    r"|REQUEST_TIMEOUT|UNKNOWN \(HTTP status (5\d\d|408|429)\))"
    r"|error sending request|request or response body error|status code: (5\d\d|408|429)"
)
"""The messages of Arrow's S3 client and of Rust's `object_store`. Neither has a class for them."""


def restarting(attempt: Callable[[], None], totals: IngestTotals) -> None:
    """Repeat an attempt to ingest after the failures that a restart may overcome.

    A restart examines tables and topics again, and then either continues or names the cause.
    """
    failures = 0
    while True:
        before = totals.batches, totals.rows.total()
        try:
            return attempt()
        except FAILURES as error:
            kind, cause = cause_of(error)
            has_committed = (totals.batches, totals.rows.total()) != before
            failures = 1 if has_committed else failures + 1
            is_loss_in_task = kind in _LOSS_IN_TASK and not isinstance(error, DataLossError)
            if not (kind in _INTERFERENCE or is_loss_in_task) or failures == ATTEMPTS_MAX:
                raise
            _LOG.warning(
                "restarting the ingest (attempt %d of %d): %s",
                *(failures + 1, ATTEMPTS_MAX, cause.partition(". ")[0]),
            )


def is_stuck_read(error: Exception) -> bool:
    """Return whether the brokers have listed offsets, but do not serve them."""
    return cause_of(error)[0] in STUCK_READS


def outage_of(error: Exception, *, has_connected: bool) -> str:
    """Return the cause if waiting can overcome this failure, or else an empty string."""
    kind, cause = cause_of(error)
    if is_outage(kind, has_connected=has_connected):
        return cause
    return cause.partition("\n")[0] if _STORE_OUTAGE.search(str(error)) else ""
