"""Runs a bootstrap server on a transport, and recovers the ids that its predecessor issued."""

import time
from pathlib import Path
from typing import Any

from orderwire.base import NS_PER_S
from orderwire.messaging.discovery.core.bootstrap import BootstrapServer
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets.bootstrap_leases import (
    KeptServer,
    leases_path,
    read_leases,
)
from orderwire.messaging.discovery.sockets.bootstrap_state import (
    StateKeeper,
    must_recover,
    runtime_path,
)
from orderwire.messaging.discovery.sockets.host import DiscoveryHost, monotonic_now
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.addresses import split_address
from orderwire.net.monitoring.families import Family, counter, gauge


class BootstrapService:
    """A running server. It restores saved leases, or else waits for their holders to renew them."""

    def __init__(
        self,
        transport: DiscoveryTransport,
        settings: BootstrapSettings,
        *,
        domain: str,
        listen: str,
        state_path: Path | None,
        first: bool,
    ) -> None:
        """`listen` is the address as requested. Raises LocalProtocolError and OSError."""
        self._transport, self._id_space = transport, settings.id_space
        path = state_path or runtime_path(domain, transport.address)
        lasting = state_path is not None or split_address(listen)[1] != 0
        self.state = StateKeeper(path, lasting=lasting)
        before, leases = self.state.before, None
        self.recovering = must_recover(
            before, address=transport.address, listen=listen, first=first
        )
        """Whether it starts with one lease period in which it issues no ids."""
        if self.recovering and before is not None:
            leases = read_leases(leases_path(path), before.epoch)
            self.recovering = leases is None or any(each >= settings.id_space for each in leases)
        seconds, nanoseconds = divmod(time.time_ns(), NS_PER_S)
        self.epoch = seconds if before is None else max(seconds, before.epoch + 1)
        self.state.begin(self.epoch)
        self.server = server = BootstrapServer(
            settings,
            monotonic_now(),
            epoch=self.epoch,
            counter=nanoseconds,
            recovering=self.recovering,
        )
        self._saving = KeptServer(server, leases_path(path)) if lasting else None
        if leases and not self.recovering:
            server.restore(leases, monotonic_now())
        if self._saving is not None:
            self._saving.save(monotonic_now())
        self.host: DiscoveryHost[Any, Any] = DiscoveryHost(
            self._saving or server, transport, lambda _: None
        )

    def metrics(self) -> list[Family]:
        """Return the server's counters."""
        server, hub = self.server, self._transport.hub
        refused = self.host.malformed.total() + self._transport.refusals.total()
        return [
            gauge("bootstrap_ids", "Ids held by participants.", len(server.holders())),
            gauge("bootstrap_ids_max", "Size of the id space.", self._id_space),
            counter("bootstrap_requests", "Requests for an id.", server.requests),
            counter("bootstrap_renewals", "Lease renewals.", server.renewals),
            counter("bootstrap_refused", "Invalid messages and connections.", refused),
            gauge("bootstrap_tunnels", "Open tunnels between members.", len(hub.tunnels)),
            counter("bootstrap_tunnelled_bytes", "Bytes through them.", hub.tunnelled_bytes),
        ]

    def unready(self) -> list[str]:
        """Return the reasons why it issues no ids yet."""
        return ["recovering leases"] if self.server.is_recovering(monotonic_now()) else []

    async def close(self) -> None:
        """Stop serving, and save the leases and the state. Raises OSError."""
        await self.host.close()
        held = bool(self.server.holders() or self.unready())
        if self._saving is not None:
            self._saving.save(monotonic_now(), final=True)
        # Renewals from a later epoch may have raised the server's epoch above `self.epoch`.
        self.state.end(self.server.epoch, held=held)
