"""The failures that waiting overcomes, such as a broker that is stopped for its backup."""

import logging
import os
import re
import time
from collections.abc import Callable
from typing import TypeVar

from orderwire.pipeline.errors import CorruptLogError, PipelineError

_LOG = logging.getLogger(__name__)
OUTAGE_RETRY_SECONDS = 2.0
STUCK_READS = ("ReadStuckError", "CorruptLogError")
_BROKER_OUTAGES = ("BrokerUnavailableError", *STUCK_READS)
_REFUSED_LOGIN = re.compile("code=_(AUTHENTICATION|SSL)")

T = TypeVar("T")


def is_outage(kind: str, cause: str, *, has_connected: bool) -> bool:
    """Return whether the log or a registry is unavailable, given an error's class and message."""
    if kind in _BROKER_OUTAGES:
        return has_connected or not _REFUSED_LOGIN.search(cause)
    if kind == "SchemaLookupError":
        # A registry that has never responded may be misconfigured. The log has supplied records.
        has_responded = has_connected or not cause.startswith("the schema registry")
        return has_responded and cause.endswith("no record was skipped")
    return False


def despite_outages(call: Callable[[], T], seconds_max: float, *, has_connected: bool = False) -> T:
    """Repeat a call during an outage, for up to this long. A corrupt log needs an operator.

    It stops if the parent process ends, because a killed JVM cannot stop its Python workers.
    """
    deadline, parent = time.monotonic() + seconds_max, os.getppid()
    while True:
        try:
            return call()
        except CorruptLogError:
            raise
        except PipelineError as error:
            if time.monotonic() >= deadline or os.getppid() != parent:
                raise
            if not is_outage(type(error).__name__, str(error), has_connected=has_connected):
                raise
            _LOG.warning("%s; retrying", error)
        time.sleep(OUTAGE_RETRY_SECONDS)
