"""The failures that waiting overcomes, such as a broker that is stopped for its backup."""

import logging
import os
import time
from collections.abc import Callable
from typing import TypeVar

from orderwire.pipeline.errors import CorruptLogError, PipelineError

_LOG = logging.getLogger(__name__)
OUTAGE_RETRY_SECONDS = 2.0
STUCK_READS = ("ReadStuckError", "CorruptLogError")
_OUTAGES = ("BrokerUnavailableError", "SchemaLogUnavailableError", *STUCK_READS)
_OUTAGES_ONCE_CONNECTED = ("BrokerLoginError", "RegistryUnavailableError")
"""Before the first success, these more probably come from wrong settings."""

T = TypeVar("T")


def is_outage(kind: str, *, has_connected: bool) -> bool:
    """Return whether the log or a registry is unavailable.

    `kind` is the name of an error's class, which is all that remains of it in Spark's exceptions.
    """
    return kind in _OUTAGES or (has_connected and kind in _OUTAGES_ONCE_CONNECTED)


def despite_outages(call: Callable[[], T], seconds_max: float, *, has_connected: bool = False) -> T:
    """Repeat a call during an outage, for up to this long. A corrupt log needs an operator.

    It stops if the parent process ends, because a killed JVM cannot stop its Python workers.
    """
    deadline = time.monotonic() + seconds_max
    parent = os.getppid()
    while True:
        try:
            return call()
        except CorruptLogError:
            raise
        except PipelineError as error:
            if time.monotonic() >= deadline or os.getppid() != parent:
                raise
            if not is_outage(type(error).__name__, has_connected=has_connected):
                raise
            _LOG.warning("%s; retrying", error)
        time.sleep(OUTAGE_RETRY_SECONDS)
