"""Storage for the fields that the predictors use. The subclasses initialise and document them.

With cold caches, looking up an attribute costs more than using it. Compiled, these fields are
members of C structures, which need no lookup.
"""


class FlowState:
    """The base of `LaneFlow`."""

    __slots__ = (
        "_overloaded_until",
        "_pace_ns",
        "_poll_at",
        "_sends",
        "_unpolled",
        "blocked",
        "newest",
        "send_at",
        "window",
    )


class OutboundState:
    """The base of `LaneOutbound`."""

    __slots__ = (
        "_interval_ns",
        "_last_data_at",
        "_steady_max_ns",
        "bytes_in_flight",
        "expired_heartbeats",
        "flight_cost",
        "flow",
        "heartbeat_pause_ns",
        "heartbeats",
        "last_burst",
        "last_deadline",
        "last_sent_at",
        "lossy_until",
        "next_number",
        "next_to_send",
        "open",
        "packed_extra_samples",
        "payload_bytes_max",
        "poll_at",
        "queue",
        "sent_extra_samples",
        "sent_packets",
        "settled",
        "steady_pause_ns",
        "stream",
        "unpolled_cost",
    )


class InboundState:
    """The base of `LaneInbound`."""

    __slots__ = (
        "assemblies",
        "expected",
        "extra_samples",
        "gaps",
        "received",
        "unreported_bytes",
        "unreported_datagrams",
    )


class RoundTripState:
    """The base of `RoundTrip`."""

    __slots__ = ("due_at", "unanswered")


class LinkState:
    """The base of `Link`."""

    __slots__ = (
        "_peer_window",
        "clock_offset_ns",
        "flight_cost",
        "lanes",
        "last_received_at",
        "local",
        "peer",
        "peer_session",
        "session",
        "trip",
        "wake_at",
        "window",
    )


class LaneBase:
    """The base of `Lane`."""

    __slots__ = (
        "awaited",
        "counters",
        "encoded_way",
        "inbound",
        "lead_max",
        "link",
        "notice_credit",
        "outbound",
        "paused",
        "receiver",
        "repairing_until",
        "report_now",
    )


class HostState:
    """The base of `ChannelHost`."""

    __slots__ = ("applying", "now")
