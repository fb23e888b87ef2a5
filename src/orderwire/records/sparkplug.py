"""What the MQTT bridge and ingest both assume about the order of a Sparkplug node's messages."""

from enum import StrEnum

ORDER_HEADER = "sparkplug-order"
"""Name of the header that holds a `SparkplugOrder`. Data that arrives in order has none."""
SKIPPED_HEADER = "sparkplug-skipped"
"""Name of the header with the count of numbers that are missing before a message, or `unknown`."""
MODULUS = 256
"""An edge node numbers its messages and those of its devices from 0 to 255, across their topics."""
NEAR = 32
"""Without a better sign, numbers within this distance belong to one session."""
REORDER_S = 2.0
"""How long a skipped message may still arrive. MQTT orders messages only within a topic."""
CLOCK_STEP_MS = 10_000
"""If two messages arrive together and their times differ by more, the node's clock was set."""


class SparkplugOrder(StrEnum):
    """How a message reached the bridge, compared with the other messages of its node."""

    NEXT = "next"
    """In the order of `seq`."""
    EARLY = "early"
    """While an earlier message was missing."""
    LATE = "late"
    """After a later message."""
    OLD = "old"
    """After the NBIRTH of a later session."""
