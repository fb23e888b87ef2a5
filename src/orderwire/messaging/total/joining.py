"""Where a participant joins a total-order group, and how it enters one without voters."""

import msgspec

from orderwire.base import LocalProtocolError, ProcessId
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.hub.links import HubLinks
from orderwire.messaging.total.settings import TotalGroupSettings
from orderwire.messaging.total.voting import VotingGroups
from orderwire.messaging.tracing import Trace
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess


class TotalPlace(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and connection settings with which a participant joins its group."""

    name: str
    participants: str
    """Identifies the set of participants: their static list, or their discovery domain."""
    host: str
    """The local address of this participant's sockets."""
    zookeeper: str | None
    access: ZookeeperAccess | None
    insecure: bool
    listed: bool
    """Whether the participants come from a static member list."""
    credentials: Credentials | None = None
    voting: VotingGroups | None = None
    links: HubLinks | None = None


def check_place(order: SelectiveTotal, place: TotalPlace) -> None:
    """Raise LocalProtocolError if the settings provide no way to join."""
    if order.voters:
        assert place.voting is not None
        place.voting.check(order, place.name)
    elif order.relay is not None and not place.listed:
        raise LocalProtocolError(
            f"relay={order.relay!r} requires a static member list, but this participant uses "
            "discovery; use voters=… or zookeeper=… instead"
        )
    elif order.relay is None and order.zookeeper is None and place.zookeeper is None:
        raise LocalProtocolError(
            f"{place.name!r} has no membership service for group {order.group!r}; name the "
            "participants that provide it, as in SelectiveTotal(voters=('a', 'b', 'c')), or use "
            "the address of `orderwire up` (which needs Java for this), or pass "
            "SelectiveTotal(zookeeper='host:port')"
        )


def member_settings(order: SelectiveTotal, place: TotalPlace) -> TotalGroupSettings:
    """Return the settings of a member of the view."""
    return TotalGroupSettings(
        delivery=order.delivery,
        insecure=place.insecure,
        credentials=place.credentials,
        multicast_interface="0.0.0.0" if ":" in place.host else place.host,
    )


async def join_group(
    order: SelectiveTotal, place: TotalPlace, me: ProcessId, members: int, trace: Trace | None
) -> TotalGroup:
    """Join as a new member. Only a fixed group uses `me` and `members`, its size.

    Raises the errors of `TotalGroup.enter`.
    """
    if trace is not None:
        trace.load()
    settings = member_settings(order, place)
    wait_s = order.enter_ms / 1_000
    if order.relay is not None:
        return await TotalGroup.join(
            order.relay,
            me=me,
            members=members,
            bind=place.host,
            settings=settings,
            trace=trace,
            wait_s=wait_s,
        )
    zookeeper = order.zookeeper or place.zookeeper
    assert zookeeper is not None
    return await TotalGroup.enter(
        zookeeper,
        order.group,
        least=order.least,
        bind=place.host,
        settings=settings,
        access=place.access,
        session_ns=order.session_ns,
        trace=trace,
        wait_s=wait_s,
    )
