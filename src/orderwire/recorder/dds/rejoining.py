"""Keeps a `DdsNode` on the host's present network."""

import asyncio
import logging
import math
import time
from collections.abc import Callable

from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.interfaces import DdsNetwork, Interface, Interfaces
from orderwire.recorder.dds.settings import CycloneSettings
from orderwire.recorder.report import Report

_LOG = logging.getLogger(__name__)

RETRY_S = 10.0
"""After a failure to join, or to resolve a static peer's name."""
_PROBLEM = "rejoin"


class DdsRejoining:
    """Decides when the node needs a new participant. It lasts for the process.

    A rejoin passes through these states. `check` begins one, and `advance` does the rest.

    1. *Idle.* A changed interface or a due retry leads to Resolving, and `renew` to Requested.
    2. *Resolving* (`_resolving`): a thread looks up the static peers. If the network is the same as
       before, and no renewal was requested, the state is Idle again.
    3. *Requested* (`_is_renewing`): the next step creates the node's successor.
    4. *Overlapping* (`DdsNode.successor`): both participants run, until `DdsNode.finish_rejoin`.

    An `OSError` in any step leads to Idle, with a retry after `RETRY_S`.
    """

    def __init__(self, settings: CycloneSettings, report: Report) -> None:
        self._report = report
        self._interfaces = settings.interfaces()
        """`None` if the network is not followed, as with another transport than UDP over IPv4."""
        self._network = DdsNetwork()
        """That of the node's latest participant."""
        self._seen = self._network.interfaces
        """The interfaces that were chosen at the last check."""
        self._resolving: asyncio.Task[DdsNetwork] | None = None
        self._retry_at = math.inf
        """When to try again, by `time.monotonic()`; infinite if nothing has failed."""
        self._is_renewing = False
        self._settings = settings

    @property
    def linked(self) -> frozenset[str]:
        """See `Interfaces.linked`."""
        return frozenset() if self._interfaces is None else self._interfaces.linked

    def join(self, create: Callable[[DdsNetwork], DdsNode]) -> DdsNode:
        """Create the node. If Cyclone refuses the bridge's additions, join without them."""
        self._resolving = None
        if self._interfaces is not None:
            self._seen = self._choose(self._interfaces)
            self._adopt(self._interfaces.resolve(self._seen))
            try:
                return create(self._network)
            except OSError:
                node = create(DdsNetwork())
                self._interfaces = None
                self._network = DdsNetwork()
                self._retry_at = math.inf
                self._report.warn(
                    "cannot add the loopback interface to CYCLONEDDS_URI, so the bridge depends "
                    "on the host's present address; list the interfaces in General/Interfaces"
                )
                return node
        return create(DdsNetwork())

    def _choose(self, interfaces: Interfaces) -> tuple[Interface, ...]:
        chosen = interfaces.choose()
        for name in interfaces.omitted:
            self._report.warn(
                f"not looking for DDS nodes on the interface {name}; if it has any, list all "
                "wanted interfaces in CYCLONEDDS_URI"
            )
        return chosen

    def _adopt(self, network: DdsNetwork) -> None:
        assert self._interfaces is not None
        self._network = network
        is_complete = self._interfaces.is_complete(network)
        self._retry_at = math.inf if is_complete else time.monotonic() + RETRY_S
        for each in self._settings.absent_interfaces(network):
            self._report.warn(
                f"CYCLONEDDS_URI selects {each}, which this host does not have at present; other "
                "hosts' nodes may be out of reach"
            )
        if not is_complete:
            self._report.warn("cannot resolve the name of a static DDS peer yet; trying again")

    def check(self) -> None:
        """Begin a rejoin if an interface or an address has changed."""
        if self._interfaces is None:
            if time.monotonic() > self._retry_at:
                self._retry_at = math.inf
                self.renew()
            return
        before, self._seen = self._seen, self._choose(self._interfaces)
        if self._seen != before or time.monotonic() > self._retry_at:
            self._retry_at = math.inf
            resolving = asyncio.to_thread(self._interfaces.resolve, self._seen)
            self._resolving = asyncio.create_task(resolving)

    def renew(self) -> None:
        """Begin a rejoin on the same network, so that every peer discovers the bridge again."""
        self._is_renewing = True

    def is_busy(self, node: DdsNode) -> bool:
        """Return whether `advance` has work."""
        return self._is_renewing or self._resolving is not None or node.successor is not None

    def advance(self, node: DdsNode, until_s: float) -> bool:
        """Do the next step of a rejoin, and return whether `DdsNode.finish_rejoin` is due."""
        try:
            if self._resolving is not None and self._resolving.done():
                network, self._resolving = self._resolving.result(), None
                self._is_renewing |= network != self._network
                self._adopt(network)
            if self._is_renewing and self._resolving is None:
                self._is_renewing = False
                node.begin_rejoin(self._network)
            is_due = node.successor is not None and node.continue_rejoin(until_s)
        except OSError as error:
            node.cancel_rejoin()
            self._network = DdsNetwork()
            self._retry_at = time.monotonic() + RETRY_S
            text = f"cannot join DDS again, so nodes may be missing: {error}"
            self._report.set_problem(_PROBLEM, text)
            return False
        if is_due:
            self._report.set_problem(_PROBLEM, None)
            names = ", ".join(f"{each.name} ({each.address})" for each in self._network.interfaces)
            _LOG.info("joined DDS again%s", names and f"; the host has {names}")
        return is_due
