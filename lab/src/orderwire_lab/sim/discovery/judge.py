"""Checks of the participants' views in a simulated discovery domain."""

from collections.abc import Iterator, Mapping
from typing import Any

from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.fdp import FdpNode


def faults_of_views(nodes: Mapping[Address, FdpNode], *, ignore_extra: bool = False) -> list[str]:
    """Describe the missing, extra and stale entries in the participants' views."""
    wrong = []
    truth = {
        node.id: (node.roster.inc, node.own.told.ver, node.own.told.full)
        for node in nodes.values()
        if node.id is not None
    }
    without = [address for address, node in nodes.items() if node.id is None]
    if without:
        wrong.append(f"{without} have no id")
    if len(truth) != len(nodes) - len(without):
        wrong.append(f"{len(nodes) - len(without)} participants hold {len(truth)} ids")
    for address, node in nodes.items():
        if node.id is None:
            continue
        seen = _listed(node)
        for identity, expected in truth.items():
            if identity == node.id:
                continue
            found = seen.pop(identity, None)
            if found is None:
                wrong.append(f"{address} misses {identity}")
            elif found != expected:
                wrong.append(f"{address} has {identity} as {found}, expected {expected}")
        if not ignore_extra:
            wrong += [f"{address} lists {identity}, which is not a member" for identity in seen]
    return wrong


def _listed(node: FdpNode) -> dict[int, Any]:
    """Map each peer that `node` considers live to (incarnation, version, data), or None.

    None means that the peer's MAP is not known yet.
    """
    seen: dict[int, Any] = {
        entry.id: None for entry in node.roster.entries.values() if entry.is_live
    }
    for entry in node.live().values():
        assert entry.map is not None
        whole = node.own.form.shortened(entry.map)
        seen[entry.id] = (entry.inc, whole.ver, whole.full)
    return seen


def leftovers(nodes: Mapping[Address, FdpNode]) -> Iterator[str]:
    """Yield the transient state that views do not show, and that must be gone at quiescence."""
    here = {node.id for node in nodes.values() if node.id is not None}
    for address, node in nodes.items():
        roster = node.roster
        others = sorted(here - {node.id})
        for identity in sorted(roster.contacts):
            yield f"{address} still has the contact {identity}"
        for identity in others:
            if roster.suspected(identity):
                yield f"{address} suspects {identity}, which is alive"
        if roster.ring != others:
            yield f"{address} sends to {roster.ring}, expected {others}"
