"""Constants and settings that the demo's processes share."""

import msgspec

from orderwire.base import NS_PER_S, ms
from orderwire.messaging.discovery.core.settings import FEW_MESSAGES
from orderwire.messaging.discovery.trace import DISCOVERY_RUN, discovery_run
from orderwire.net.impairment import Impairment
from orderwire.participant import Trace

LIFETIME_MS = 250
"""Δ of both groups: the video conference of Jang et al.  [S000:sec.2.2]"""
FRAME_INTERVAL_MS = 20
FRAME_BYTES = 160
"""A voice frame: 20 ms of 64 kbit/s."""
MESSAGE_BYTES = 100
"""Size of the durable text's messages: S004's workload."""
PATIENCE_MS = 2 * LIFETIME_MS
"""How long a speaker waits for the utterance before its own."""

TIMER_SLACK_MS = LIFETIME_MS
"""Scheduling delay that the audit does not treat as a protocol violation. It does not extend the
lifetime: a message delivered after its deadline counts as overdue."""

KAFKA_SECONDS_MAX = 20.0
SHIFT_SECONDS_MAX = 180.0
SPARK_START_SECONDS_MAX = 180.0
ANALYSIS_SECONDS_MAX = 240.0

TRACE_TOPIC = "conference.trace"
CHAT_TOPIC = "conference.chat"
"""The log of all chat rooms of the ordered group."""
TEXT_TOPIC = "conference.text"
ORDERED, CONTROL = "ordered", "control"
DISCOVERY = DISCOVERY_RUN
"""The trace's runs: two ordering groups, and their members' discovery."""
DOMAIN = "conference"
"""The conference's discovery domain."""
GUEST = "guest"
"""The participant that is killed and restarted, and then reads the voice topics."""

FLOOR = "floor"
"""The traders' discovery domain."""
BOOK = "book"
"""The traders' total-order group, and the name of its trace run."""
INSTRUMENTS = ("book/eu/gold", "book/eu/oil", "book/us/gold", "book/us/oil")
TRADERS = {
    "Mill": "book/**",
    "Ricardo": "book/**",
    "Sraffa": "book/eu/*",
    "Say": "book/*/gold",
}
"""The pattern that each trader reads. Every trader writes all instruments."""
BOOK_UPDATES = 150
"""Updates per instrument and trader."""
BOOK_INTERVAL_MS = 20
RELAY_SESSION_MS = 1_500
"""The relays' ZooKeeper session timeout. A busy relay whose session expires rejoins as a
standby."""
TRADER_SESSION_MS = 15_000
"""Long, because no trader is killed, and Spark's start keeps the machine busy."""

IMPAIRMENT = Impairment(delay_ms=4, jitter_mean_ms=12, loss_ratio=0.02, duplicate_ratio=0.01)
"""Applied to every datagram at the socket boundary: heavy reordering, some loss."""


class MemberSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that a member's process receives at its start."""

    run: str
    me: int
    members: list[str]
    """Names, in the order of member ids."""
    bootstrap: str
    """The address of the discovery domain's bootstrap server."""
    brokers: str
    text_path: str | None
    impairment: Impairment


class GuestSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that the guest's process receives at its start."""

    name: str
    me: int
    """Its id, which follows those of the members."""
    bootstrap: str
    listen: str
    """Any port for the first incarnation, and the same address for the second."""
    listens: bool
    """Whether it reads the members' voice topics, as the second incarnation does."""
    run: str
    brokers: str
    impairment: Impairment


class TraderSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that a trader's process receives at its start."""

    name: str
    reads: str
    traders: int
    readers: dict[str, int]
    """The number of readers of each instrument."""
    run: str
    trace: str
    zookeeper: str


class PriceUpdate(msgspec.Struct, frozen=True, array_like=True):
    """A price update delivered to a trader."""

    time_ns: int
    """The delivery time, since the Unix epoch."""
    instrument: str
    source: str
    number: int
    """The sequence number that the source gave the message."""


class AnalystSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that the Spark process receives at its start."""

    run: str
    members: list[str]
    brokers: str
    folder: str
    text_path: str | None
    has_cell: bool = False
    """Whether the robot cell runs. Its alarm then replaces the order queries on the chat."""


def settle_s() -> float:
    """Return the seconds after the last change from which the audit checks discovery views."""
    promise = discovery_run(FEW_MESSAGES, timer_slack_ns=ms(TIMER_SLACK_MS))
    return promise.settle_ns / NS_PER_S


def trace_of(run: str, brokers: str) -> Trace:
    """Return a member's trace settings, which send its events to the trace topic."""
    return Trace(
        run=run,
        brokers=brokers,
        topic=TRACE_TOPIC,
        flush_interval_ms=500,
        timer_slack_ms=TIMER_SLACK_MS,
    )
