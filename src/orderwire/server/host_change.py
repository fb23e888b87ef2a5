"""How the hosts of `orderwire up --hosts` agree on a new list. Decision 0149.

A host that is started with another list runs no service, and presents itself like an empty one,
with its stored record as `previous`. Once every host of the new list does so, the first one with
data stores the new record, and the others adopt it. Until then, no directory changes.
"""

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.server.host_record import HostRecord, Role

_NO_DISK = "none"
"""Begins the history of an added host, so that it joins as a replacement and never as a founder."""


def check_size(previous: HostRecord, hosts: tuple[str, ...]) -> None:
    """Raise LocalProtocolError unless the present hosts can be a majority of the new list."""
    count = len(previous.hosts)
    if len(hosts) < count:
        raise LocalProtocolError(
            f"the deployment has the {count} hosts {','.join(previous.hosts)}, and cannot shrink "
            f"to {len(hosts)}; list at least {count} in --hosts"
        )
    if len(hosts) >= 2 * count:
        raise LocalProtocolError(
            f"the {count} hosts with data would be no majority of {len(hosts)}; list at most "
            f"{2 * count - 1} in --hosts, and add the others afterwards"
        )


def changed(own: HostRecord, peers: Sequence[HostRecord]) -> HostRecord:
    """Return the next record of a host that has a `previous` one. Raises LocalProtocolError."""
    assert own.previous is not None
    members = [peer for peer in peers if peer.deployment]
    for peer in members:
        if peer.generation > own.previous.generation and peer.disks[own.index][-1] == own.disk:
            return replace(peer, host=own.host, disk=own.disk)
    if members:
        raise LocalProtocolError(
            f"{members[0].host} already runs with this --hosts, and with another directory for "
            f"{own.host}; use that one, or choose an empty --data"
        )
    if len(peers) < len(own.hosts) - 1:
        return own
    everyone = sorted([own, *peers], key=lambda each: each.index)
    record = _new_record(own, everyone)  # every host with data reports a mistake
    first = next(each for each in everyone if each.previous)
    return record if first is own else own


def _new_record(own: HostRecord, everyone: Sequence[HostRecord]) -> HostRecord:
    old = _latest([each.previous for each in everyone if each.previous])
    check_size(old, own.hosts)
    staying = _old_positions(old, everyone)
    if len(staying) < own.majority:
        raise LocalProtocolError(
            f"only {len(staying)} of --hosts {','.join(own.hosts)} have data, and {own.majority} "
            "are needed; check each host's --data, or add or replace fewer hosts at once"
        )
    old_roles = old.current_roles()
    vacant = [role for index, role in enumerate(old_roles) if index not in staying.values()]
    # A server id is never reused, so ZooKeeper ignores a former host that still runs.
    servers = itertools.count(max(role.server for role in old_roles) + 1)
    nodes = itertools.count(sum(len(role.nodes) for role in old_roles))
    roles, disks = [], []
    for each in everyone:
        if each.host in staying:
            roles.append(old_roles[staying[each.host]])
            disks.append(old.disks[staying[each.host]])
        else:
            brokers = vacant.pop(0).nodes if vacant else (next(nodes),)
            roles.append(Role(server=next(servers), nodes=brokers))
            disks.append((_NO_DISK, each.disk))
    return replace(
        old,
        version=max(old.version, 2),
        generation=old.generation + 1,
        hosts=own.hosts,
        host=own.host,
        disk=own.disk,
        disks=tuple(disks),
        roles=tuple(roles),
        brokers=sum(len(role.nodes) for role in roles),
    )


def _latest(records: Sequence[HostRecord]) -> HostRecord:
    """Combine what the hosts know; one may have missed a change, a replacement or a new broker."""
    newest = max(records, key=lambda each: each.generation)
    alike = [
        each.disks
        for each in records
        if (each.generation, each.hosts) == (newest.generation, newest.hosts)
    ]
    disks = tuple(max(histories, key=len) for histories in zip(*alike, strict=True))
    return replace(newest, disks=disks, brokers=max(each.brokers for each in records))


def _old_positions(old: HostRecord, everyone: Sequence[HostRecord]) -> dict[str, int]:
    """Find the hosts that have data in the old list, by their directories' ids."""
    unclaimed = {history[-1]: index for index, history in enumerate(old.disks)}
    positions = {}
    for each in everyone:
        if each.previous is None:
            continue
        if each.disk not in unclaimed:
            raise LocalProtocolError(
                f"the --data of {each.host} has been replaced, or is a copy of another host's; "
                "start that host with its current directory, or with an empty one"
            )
        positions[each.host] = unclaimed.pop(each.disk)
    return positions
