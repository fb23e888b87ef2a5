"""One typed event stream for simulator, runtime, oracles, pipeline and figures.

A run is an ordering group, or the discovery of a domain, or both; `process` numbers its members.
Events of discovery are written by `discovery_events.DiscoveryTimeline`.
"""

from enum import Enum

import msgspec


class EventKind(Enum):
    """The type of a trace event. Descriptions refer to the fields of `Event`."""

    START = "start"
    """First event of a process; `detail` is the JSON of RunSettings."""
    SEND = "send"
    """The process sent message `number` to `destinations`."""
    RECEIVE = "receive"
    """A message arrived. Optional, because `DELIVER` and `DISCARD` carry `arrived_ns`.

    In a total-order group it records any protocol message from the relay, with `channel_number` and
    `incarnation`. A control message has `number` -1 and its type in `reason`.
    """
    DELIVER = "deliver"
    """The process delivered message `number` of `source`."""
    DISCARD = "discard"
    """A received message was dropped for `reason`."""
    LOST = "lost"
    """The transport declared `number` messages from `source` lost."""
    END = "end"
    """Last event of a process: its trace is complete."""

    BOOT = "boot"
    """The participant started discovery, with no id and no known peers."""
    ADOPT = "adopt"
    """The participant acquired `peer_id` and `incarnation`, with announcement version `number`."""
    UPDATE = "update"
    """The participant's announcement (MAP) changed to version `number`."""
    LEAVE = "leave"
    """The participant began to leave and is no longer a member of the discovery domain."""
    GONE = "gone"
    """Process `source` has terminated, as reported by itself or by another process."""
    LEARN = "learn"
    """A peer was added or updated with announcement version `number` (0: none received yet)."""
    EXPIRE = "expire"
    """A peer was removed from the discovery view for `reason`."""
    POST = "post"
    """A discovery message was sent; `reason` is its type and `number` its hop count."""
    HEAR = "hear"
    """A discovery message was received; fields as for `POST`."""

    INSTALL = "install"
    """A total-order group installed view `number`, whose members are `destinations`.

    A process's first such event is its initial view. A view without the process means that it has
    stopped; a later view that includes it starts a new period of membership.
    """


DISCOVERY_KINDS = (
    *(EventKind.BOOT, EventKind.ADOPT, EventKind.UPDATE, EventKind.LEAVE, EventKind.GONE),
    *(EventKind.LEARN, EventKind.EXPIRE, EventKind.POST, EventKind.HEAR),
)
"""The event kinds that discovery records."""

NO_ORDER = "none"
"""The `RunSettings.algorithm` of a run that traces only discovery."""


class DiscoveryRun(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Discovery parameters for the audit. They must be the same for all participants."""

    protocol: str = "fdp"
    """Name of the discovery protocol."""
    fail_ns: int = 6_000_000_000
    """Failure-detection timeout: the maximum age of a listed peer's liveness evidence."""
    settle_ns: int = 10_000_000_000
    """Time for views to converge after the last join, leave, failure or announcement change."""
    margin_ns: int = 2_000_000_000
    """Tolerance for multi-hop message delay and for late removal of an expired peer."""


class RunSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Run parameters for the audit. They must be the same for all processes."""

    algorithm: str
    """Name of the ordering algorithm, or `NO_ORDER`."""
    members: int
    """Number of processes, with ids from 0. With discovery, the size of the id space."""
    lifetime_ns: int | None = None
    """Maximum message lifetime (Δ), or `None` if messages never expire."""
    epsilon_ns: int = 0
    """Configured clock skew (ε). No delivery is recorded more than this before its send."""
    clock: str = "shared"
    """`shared`: all `time_ns` are readings of one clock (simulator, one host); else `local`."""
    timer_slack_ns: int = 0
    """Timer delay that the audit tolerates before it reports a delivery as overdue."""
    discovery: DiscoveryRun | msgspec.UnsetType = msgspec.UNSET
    """Discovery parameters, if the run traces discovery."""
    open: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether membership is dynamic.

    If so, the audit expects traces only for ids that appear as a sender, destination or member.
    """

    @property
    def is_open(self) -> bool:
        """Whether `open` is set and true."""
        return self.open is True


class Event(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One trace event, identified by `(run_id, process, position)`."""

    run_id: str
    """Name of the run: one ordering or discovery domain of one execution."""
    process: int
    """Id of the process that recorded the event."""
    position: int
    """Index among all events of the process, consecutive from 0."""
    kind: EventKind
    """The event type, which determines the meaning of the other fields."""
    time_ns: int
    """Global time if `RunSettings.clock` is `shared`, otherwise local time."""
    clock_ns: int
    """Local time, against which the process checks lifetimes."""
    source: int = -1
    """Id of the message's sender, or -1."""
    number: int = -1
    """The sender's sequence number, from 0. See `EventKind` for other uses."""
    stamp_ns: int = -1
    """The message's hybrid-clock timestamp. Its deadline is this plus its lifetime."""
    arrived_ns: int = -1
    """`DELIVER`, `DISCARD`: local arrival time.

    `LEARN`, `EXPIRE`: local time of the peer's latest liveness evidence, derived from its age.
    """
    destinations: bytes = b""
    """A set of ids as a minimal little-endian bit mask, where bit p is process p.

    `SEND`: the destinations. `INSTALL`: the members. `DELIVER`, optionally: the destinations that
    were members when the message was sent.
    """
    reason: str = ""
    """The reason for a discard or expiry, or a message type."""
    control_bytes: int = 0
    """Bytes of ordering metadata. For `SEND`, summed over all destinations."""
    payload_bytes: int = 0
    """Payload size. For `POST` and `HEAR`, the size of the whole message."""
    detail: str = ""
    """Free text. For `START`, the `RunSettings` as JSON.

    Optionally, the topic for `SEND`, and the name of the process for `END`.
    """
    vector_clock: list[int] | None = None
    """Optional vector clock, not sent on the wire: causally preceding sends per process."""
    lifetime_ns: int | None = None
    """`SEND`: the per-message lifetime, if it differs from the run's."""
    peer_id: int | None = None
    """The discovery id concerned: the receiver's for `POST`, the sender's for `HEAR`.

    An unsigned 64-bit integer. Tables store it as signed for Spark; convert it with `unsigned`.
    """
    incarnation: int | None = None
    """Incarnation of `peer_id`, or of the relay for `RECEIVE`. Stored like `peer_id`."""
    channel_number: int | None = None
    """`RECEIVE`: the sequence number assigned by this incarnation of the relay."""
