"""The ordering guarantees that a topic can have.

Topics with equal orders form one ordering domain, and the guarantee spans them: in causal order, a
response on one topic never overtakes its request on another. Set `domain` to separate two ordering
domains that are otherwise equal.
"""

from collections.abc import Collection
from typing import Any, ClassVar, Self
from urllib.parse import quote

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError, ProcessId, exact_ns
from orderwire.messaging.causal.core.catalog import algorithm
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.lifetimes import TICK_NS, delivered_within_ns
from orderwire.messaging.total.core.settings import Delivery
from orderwire.net.addresses import PORT_MAX, split_address
from orderwire.net.zookeeper.access import GROUP_SESSION_MS, SESSION_MS_MIN

LIFETIME_MS_MAX = 86_400_000
"""One day. For longer, use an order without a lifetime."""

DOMAIN_NAME_MAX = 64

DEFAULT_GROUP = "group"
"""The default name of a total-order group, both here and at its relay."""

VOTERS_MAX = 9
KEY_BYTES_MAX = 512
"""The longest `Order.key` that other participants accept."""
VOTERS_SESSION_MS = 1_200

SELECTIVE_TOTAL = "tachikawa-st"
"""Name in the catalog of total orders."""

SEATED = "selective-total"
"""The prefix of the keys of total-order domains."""


class Order(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Base class of the ordering guarantees. Use one of its subclasses.

    Topics with equal orders form one ordering domain, and the guarantee holds across all its
    topics. A reader matches only writers in the same ordering domain. Constructors raise
    `LocalProtocolError` for invalid values.
    """

    domain: str = ""
    """Name that separates otherwise equal ordering domains. Part of the trace's `run_id`."""

    _algorithm: ClassVar[str] = ""

    @property
    def algorithm(self) -> str:
        """Name of the ordering algorithm."""
        return self._algorithm

    @property
    def lifetime_ns(self) -> int | None:
        """Message lifetime (Δ) in nanoseconds, or `None` if messages never expire."""
        raise NotImplementedError

    @property
    def delivery_ns(self) -> int | None:
        """Time allowed for a message to reach a reader's queue, in nanoseconds."""
        return self.lifetime_ns

    @property
    def epsilon_ns(self) -> int:
        """Maximum clock skew (ε) in nanoseconds."""
        return 0

    @property
    def quiet_ns(self) -> int:
        """Time that a restarted member must wait before writing, in nanoseconds."""
        return 0

    @property
    def label(self) -> str:
        """Display name: `domain` if set, otherwise the algorithm and lifetime."""
        if self.domain:
            return self.domain
        lifetime_ns = self.lifetime_ns
        if lifetime_ns is None:
            return self.algorithm
        return f"{self.algorithm}-{lifetime_ns / NS_PER_MS:g}ms"

    def own_lifetime_ns(self, lifetime_ms: float) -> int | None:
        """Validate a per-message lifetime.

        Args:
            lifetime_ms: The lifetime in milliseconds.

        Returns:
            The lifetime in nanoseconds, or `None` if it equals the order's.

        Raises:
            LocalProtocolError: It is out of range, or the order has no per-message lifetimes.
        """
        longest_ns = self.lifetime_ns
        if longest_ns is None or not algorithm(self.algorithm).own_lifetimes:
            raise LocalProtocolError(
                f"lifetime_ms={lifetime_ms!r} has no effect: {self.algorithm} does not support "
                "per-message lifetimes; use Published(algorithm='rodrigues-deadline', "
                "lifetime_ms=…)"
            )
        lifetime_ns = whole_ticks("lifetime_ms", lifetime_ms)
        if lifetime_ns > longest_ns:
            raise LocalProtocolError(
                f"lifetime_ms={lifetime_ms!r} of a message must be at most"
                f" {longest_ns / NS_PER_MS:g}, its order's lifetime_ms"
            )
        return None if lifetime_ns == longest_ns else lifetime_ns

    @property
    def key(self) -> str:
        """Identity of the ordering domain. Writers and readers match only if keys are equal."""
        agreed = {"lifetime_ns": self.lifetime_ns, "epsilon_ns": self.epsilon_ns, **self._bounds}
        name = f"/{self.domain}" if self.domain else ""
        return f"{self.algorithm}({','.join(f'{k}={v}' for k, v in agreed.items())}){name}"

    @property
    def _bounds(self) -> dict[str, Any]:
        """The algorithm's optional settings that were specified."""
        return {}

    def settings(self, members: int) -> OrderingSettings:
        """Return the settings of the ordering algorithm.

        Args:
            members: The group size.
        """
        return OrderingSettings(
            members=members,
            lifetime_ns=self.delivery_ns,
            epsilon_ns=self.epsilon_ns,
            tick_ns=TICK_NS,
            **self._bounds,
        )

    def __post_init__(self) -> None:
        if type(self) is Order:
            raise LocalProtocolError(
                "Order is an abstract class: use Unordered, Fifo, DeltaCausal, Published or "
                "SelectiveTotal"
            )
        if not isinstance(self.domain, str):
            raise LocalProtocolError(f"domain={self.domain!r} must be a string")
        if len(self.domain) > DOMAIN_NAME_MAX or not self.domain.isprintable():
            raise LocalProtocolError(
                f"domain {self.domain!r} must be at most {DOMAIN_NAME_MAX} printable characters"
            )


class _Aging(Order, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An order whose messages may have a lifetime."""

    lifetime_ms: float | None = None
    """Maximum age (Δ) at which a message is delivered, in milliseconds; `None` for no limit."""

    @property
    def lifetime_ns(self) -> int | None:
        """Message lifetime (Δ) in nanoseconds, or `None` if messages never expire."""
        return None if self.lifetime_ms is None else whole_ticks("lifetime_ms", self.lifetime_ms)

    def __post_init__(self) -> None:
        Order.__post_init__(self)
        _ = self.lifetime_ns


class Unordered(_Aging, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """No ordering: messages are delivered on arrival, without duplicates."""

    _algorithm: ClassVar[str] = "unordered"


class Fifo(_Aging, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """FIFO order: each participant's messages are delivered in the order it wrote them.

    Messages of different participants are not ordered. With a lifetime, a lost message blocks later
    ones only until it expires.
    """

    _algorithm: ClassVar[str] = "fifo"


class DeltaCausal(Order, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Δ-causal order: causal order among messages that arrive within their lifetime.

    If a participant wrote or received message A before writing B, no reader receives A after B, on
    any topics of the ordering domain. Messages older than `lifetime_ms` are dropped.
    """

    lifetime_ms: float
    """Maximum age (Δ) at which a message is delivered, in milliseconds.

    It must be a whole number of microseconds, and the same for writers and readers.
    """
    clock_error_ms: float = 1.0
    """Allowance for clock skew (ε) beyond what the members measure, in milliseconds."""
    tag_bytes_max: int | None = None
    """Maximum bytes of ordering metadata per message, excluding the header; `None` for no limit.

    Dependencies that do not fit are replaced by one timestamp, and receivers wait for everything
    before it. This preserves the order but delays some messages.
    """

    _algorithm: ClassVar[str] = "bounded-jang"

    @property
    def lifetime_ns(self) -> int:
        """Message lifetime (Δ) in nanoseconds."""
        return whole_ticks("lifetime_ms", self.lifetime_ms)

    @property
    def epsilon_ns(self) -> int:
        """Maximum clock skew (ε) in nanoseconds."""
        return _exact_ns("clock_error_ms", self.clock_error_ms)

    @property
    def quiet_ns(self) -> int:
        """Wait after a restart (Δ + ε), by which time all earlier messages have expired."""
        return self.lifetime_ns + self.epsilon_ns

    @property
    def _bounds(self) -> dict[str, Any]:
        return {} if self.tag_bytes_max is None else {"tag_bytes_max": self.tag_bytes_max}

    def __post_init__(self) -> None:
        Order.__post_init__(self)
        _refuse_clock_error(self.clock_error_ms, self.lifetime_ms)
        _refuse_settings(self)

    @classmethod
    def conference(cls, **more: Any) -> Self:
        """Return the preset for video conferencing: a lifetime of 250 ms.

        Args:
            **more: Other `DeltaCausal` fields.
        """
        # [S000:sec.2.2]
        return cls(lifetime_ms=250, **more)

    @classmethod
    def videophone(cls, **more: Any) -> Self:
        """Return the preset for video calls: a lifetime of 350 ms.

        Args:
            **more: Other `DeltaCausal` fields.
        """
        # [S000:sec.2.2]
        return cls(lifetime_ms=350, **more)

    @classmethod
    def playback(cls, **more: Any) -> Self:
        """Return the preset for media playback: a lifetime of 1 s.

        Args:
            **more: Other `DeltaCausal` fields.
        """
        # [S000:sec.2.2]
        return cls(lifetime_ms=1_000, **more)

    @classmethod
    def catalogue(cls, **more: Any) -> Self:
        """Return the preset for catalogue browsing: a lifetime of 2 s.

        Args:
            **more: Other `DeltaCausal` fields.
        """
        # [S000:sec.2.2]
        return cls(lifetime_ms=2_000, **more)


class Published(Order, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Causal order using a named algorithm from the literature.

    The algorithms give the same ordering guarantee as `DeltaCausal` and differ in metadata size,
    CPU time and latency. Without a lifetime, a message that is lost in an outage blocks the
    messages that depend on it for a few seconds, and is then skipped with a warning.

    Raises:
        LocalProtocolError: A value is invalid, or the algorithm requires a lifetime and has none.
    """

    algorithm: str
    """Algorithm name, such as `"kshemkalyani-singhal"`."""
    lifetime_ms: float | None = None
    """Maximum age (Δ) at which a message is delivered, in milliseconds; `None` for no limit."""
    clock_error_ms: float = 1.0
    """Allowance for clock skew (ε) beyond what the members measure, in milliseconds."""
    max_cb: int | None = None
    """Maximum causal-barrier entries per destination (MAX_CB), for algorithms that bound them."""
    # [S001:sec.3]

    @property
    def lifetime_ns(self) -> int | None:
        """Message lifetime (Δ) in nanoseconds, or `None` if messages never expire."""
        return None if self.lifetime_ms is None else whole_ticks("lifetime_ms", self.lifetime_ms)

    @property
    def delivery_ns(self) -> int | None:
        """The lifetime, minus a margin for reading if the algorithm delivers at the deadline."""
        lifetime_ns = self.lifetime_ns
        if lifetime_ns is None or not algorithm(self.algorithm).delivers_at_deadline:
            return lifetime_ns
        return delivered_within_ns(lifetime_ns)

    @property
    def epsilon_ns(self) -> int:
        """Maximum clock skew (ε) in nanoseconds."""
        return _exact_ns("clock_error_ms", self.clock_error_ms)

    @property
    def quiet_ns(self) -> int:
        """Wait after a restart: Δ + ε, or 0 without a lifetime."""
        return 0 if self.lifetime_ns is None else self.lifetime_ns + self.epsilon_ns

    @property
    def _bounds(self) -> dict[str, Any]:
        return {} if self.max_cb is None else {"max_cb": self.max_cb}

    def __post_init__(self) -> None:
        Order.__post_init__(self)
        usual = {"unordered": "Unordered()", "fifo": "Fifo()"}
        if self.algorithm in usual:
            raise LocalProtocolError(
                f"algorithm={self.algorithm!r} is not a causal order; use {usual[self.algorithm]}"
            )
        if not isinstance(self.algorithm, str):
            raise LocalProtocolError(
                f"algorithm={self.algorithm!r} must be the name of an ordering algorithm"
            )
        entry = algorithm(self.algorithm)
        if entry.needs_lifetime and self.lifetime_ms is None:
            raise LocalProtocolError(
                f"{self.algorithm} needs a lifetime: it waits for messages addressed to other "
                "members to expire"
            )
        if self.max_cb is not None and not entry.max_cb:
            raise LocalProtocolError(f"max_cb={self.max_cb!r} has no effect on {self.algorithm}")
        _refuse_clock_error(self.clock_error_ms, self.lifetime_ms)
        _refuse_settings(self)


class SelectiveTotal(Order, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Selective total order: all readers receive the messages they share in the same order.

    The order spans all topics and writers of the group and respects causality. A message is
    delivered only to participants that read its topic, and never expires. An unresponsive voter,
    or without voters any member, blocks writers until a view change removes it.

    A participant joins the group with its first writer or reader. With `voters`, the group needs no
    server. Otherwise it needs ZooKeeper and a relay, both of which `orderwire up` runs. With
    `relay`, the group is fixed and consists of all participants of a static member list.

    Raises:
        LocalProtocolError: The values are invalid or conflict.
    """

    group: str = DEFAULT_GROUP
    """Group name, equal to the relay's `--group`. Used instead of `domain`."""
    delivery: Delivery = Delivery.PREACK
    """The acknowledgement level at which messages are delivered."""
    relay: str | None = None
    """`host:port` of the relay of a fixed group; `None` for a group whose members may change."""
    zookeeper: str | None = None
    """ZooKeeper connection string for group membership; `None` to use the participant's."""
    least: int = 1
    """Minimum number of members needed to form the first membership view."""
    session_ms: float | None = None
    """A member that is unresponsive for this many milliseconds is excluded. The default is 1,200
    with `voters`, whose clients get three times as long. Otherwise it is 4,000, which is also
    ZooKeeper's session timeout."""
    enter_ms: float = 60_000
    """Timeout for joining the group, in milliseconds. With `voters`, readers wait indefinitely."""
    voters: tuple[str, ...] = ()
    """The names of up to nine participants that order the messages by majority, and of which one
    runs the relay. All of them are needed to found the group. Other members are their clients."""
    relay_port: int = 0
    """The TCP and UDP port of this voter's relay; 0 picks a free one."""

    _algorithm: ClassVar[str] = SELECTIVE_TOTAL

    @property
    def lifetime_ns(self) -> int | None:
        """Always `None`: messages never expire."""
        return None

    @property
    def label(self) -> str:
        """Display name: the group name, or `selective-total` for the default group."""
        return self.group if self.group != DEFAULT_GROUP else "selective-total"

    @property
    def key(self) -> str:
        """Identity of the group. Writers and readers match only if keys are equal."""
        names = "+".join([quote(name, safe="") for name in self.voters])
        voters = f",voters={names}" if names else ""
        return f"{SEATED}(delivery={self.delivery.value}{voters})/{self.group}"

    @property
    def session_ns(self) -> int:
        """Internal: `session_ms` in nanoseconds."""
        assert self.session_ms is not None
        return round(self.session_ms * NS_PER_MS)

    def __post_init__(self) -> None:
        Order.__post_init__(self)
        if self.domain:
            raise LocalProtocolError(
                f"domain={self.domain!r} has no effect on SelectiveTotal; use group="
            )
        if not isinstance(self.group, str) or not (
            0 < len(self.group) <= DOMAIN_NAME_MAX and self.group.isprintable()
        ):
            raise LocalProtocolError(
                f"group={self.group!r} must be 1 to {DOMAIN_NAME_MAX} printable characters"
            )
        if not isinstance(self.delivery, Delivery):
            raise LocalProtocolError(
                f"delivery={self.delivery!r} must be Delivery.PREACK or Delivery.ACK"
            )
        for name, where in (("relay", self.relay), ("zookeeper", self.zookeeper)):
            if where is not None and not (isinstance(where, str) and where):
                raise LocalProtocolError(f"{name}={where!r} must be 'host:port' or None")
        if self.relay is not None:
            split_address(self.relay)
            if self.zookeeper is not None:
                raise LocalProtocolError(
                    "relay= (fixed group) and zookeeper= (dynamic group) are mutually exclusive"
                )
        if isinstance(self.least, bool) or not isinstance(self.least, int) or self.least < 1:
            raise LocalProtocolError(f"least={self.least!r} must be at least 1")
        self._check_voters()
        if self.session_ms is None:
            default_ms = VOTERS_SESSION_MS if self.voters else GROUP_SESSION_MS
            msgspec.structs.force_setattr(self, "session_ms", default_ms)
        assert self.session_ms is not None
        for name, value_ms in (("session_ms", self.session_ms), ("enter_ms", self.enter_ms)):
            whole_ticks(name, value_ms)
        if self.session_ms < SESSION_MS_MIN:
            raise LocalProtocolError(
                f"session_ms={self.session_ms!r} must be at least {SESSION_MS_MIN}: shorter "
                "sessions expire under load"
            )

    def _check_voters(self) -> None:
        """Validate the voters, and sort them so that their order does not matter."""
        given: object = self.voters
        if isinstance(given, str | bytes) or not isinstance(given, Collection):
            raise LocalProtocolError(f"voters={given!r} must be names, as in ('a', 'b', 'c')")
        names = [str(each) if type(each) is int else each for each in given]
        if not all(isinstance(each, str) and each and each.isprintable() for each in names):
            raise LocalProtocolError(f"voters={given!r} must be the names of participants")
        if len(set(names)) < len(names) or len(names) > VOTERS_MAX:
            raise LocalProtocolError(
                f"voters={given!r} must be at most {VOTERS_MAX} different names; use 3 or 5"
            )
        msgspec.structs.force_setattr(self, "voters", tuple(sorted(names)))
        if len(self.key.encode()) > KEY_BYTES_MAX:
            raise LocalProtocolError(f"voters={given!r} are too long together; use shorter names")
        if names and (self.relay or self.zookeeper):
            raise LocalProtocolError(
                "voters= replaces relay= and zookeeper=; pass only one of them"
            )
        if type(self.relay_port) is not int or not 0 <= self.relay_port <= PORT_MAX:
            raise LocalProtocolError(f"relay_port={self.relay_port!r} must be 0 to {PORT_MAX}")
        if self.relay_port and not names:
            raise LocalProtocolError(f"relay_port={self.relay_port} has no effect without voters=")


def _refuse_clock_error(clock_error_ms: float, lifetime_ms: float | None) -> None:
    _refuse_no_number("clock_error_ms", clock_error_ms)
    if not clock_error_ms >= 0:
        raise LocalProtocolError(
            f"clock_error_ms={clock_error_ms!r} must not be negative: it is the maximum clock "
            "skew between members"
        )
    epsilon_ns = _exact_ns("clock_error_ms", clock_error_ms)
    if lifetime_ms is not None and epsilon_ns >= whole_ticks("lifetime_ms", lifetime_ms):
        raise LocalProtocolError(
            f"clock_error_ms={clock_error_ms!r} must be below lifetime_ms={lifetime_ms!r}: a "
            "lifetime within the clock skew cannot be enforced"
        )


def _refuse_settings(order: Order) -> None:
    """Validate the settings early, by creating the algorithm for a group of one."""
    for name, value in order._bounds.items():
        if isinstance(value, bool) or not isinstance(value, int):
            raise LocalProtocolError(f"{name}={value!r} must be a whole number")
    try:
        algorithm(order.algorithm).create(ProcessId(0), order.settings(1))
    except ValueError as error:
        raise LocalProtocolError(f"{order.algorithm}: {error}") from None


def whole_ticks(name: str, value_ms: float) -> int:
    """Convert milliseconds to nanoseconds. The value must be a positive multiple of 1 µs."""
    _refuse_no_number(name, value_ms)
    if not 0 < value_ms <= LIFETIME_MS_MAX:
        raise LocalProtocolError(
            f"{name}={value_ms!r} must be above 0 and at most {LIFETIME_MS_MAX} milliseconds"
        )
    value_ns = _exact_ns(name, value_ms)
    if value_ns % TICK_NS:
        raise LocalProtocolError(f"{name}={value_ms!r} must be a whole number of microseconds")
    return value_ns


def _refuse_no_number(name: str, value_ms: float) -> None:
    if isinstance(value_ms, bool) or not isinstance(value_ms, int | float):
        raise LocalProtocolError(f"{name}={value_ms!r} must be a number of milliseconds")


def _exact_ns(name: str, value_ms: float) -> int:
    try:
        return exact_ns(value_ms, NS_PER_MS, name)
    except (ValueError, OverflowError):
        raise LocalProtocolError(
            f"{name}={value_ms!r} is not a whole number of nanoseconds"
        ) from None
