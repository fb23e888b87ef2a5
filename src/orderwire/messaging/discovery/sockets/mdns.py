"""Seeds from multicast DNS: every participant is a DNS-SD service. Decision 0068."""

import asyncio
import uuid
from collections.abc import Callable
from hashlib import sha256

from orderwire.base.caches import trim
from orderwire.base.extras import optional_imports
from orderwire.messaging.discovery.core.entrance import SEEDS_MAX
from orderwire.net.addresses import join_address, split_address
from orderwire.net.fork import close_on_fork

with optional_imports():
    from zeroconf import IPVersion, ServiceStateChange
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

SERVICE = "_orderwire._tcp.local."
BROWSE_S = 1.5
"""The wait for a first seed. It covers a second query and the responders' rate limit."""
LOOKUP_MS = 3_000
LOOKUPS_MAX = 256


class MdnsSeeds:
    """Advertises one participant and tracks the most recently found others of its domain."""

    def __init__(self, domain: str, address: str, interface: str) -> None:
        self.on_change: Callable[[tuple[str, ...]], None] | None = None
        self._address = address
        self._prefix = sha256(domain.encode()).hexdigest()[:16]
        self._label = f"{self._prefix}-{uuid.uuid4().hex}"
        self._found: dict[str, str] = {}
        self._any = asyncio.Event()
        self._tasks: set[asyncio.Future[None]] = set()
        self._zeroconf = AsyncZeroconf(interfaces=[interface], ip_version=IPVersion.V4Only)
        self._browser = AsyncServiceBrowser(
            self._zeroconf.zeroconf, SERVICE, handlers=[self._changed]
        )

    @property
    def seeds(self) -> tuple[str, ...]:
        """Sorted and including this participant, so that simultaneous starters agree on a first."""
        return tuple(sorted({self._address, *self._found.values()}))

    async def open(self) -> None:
        """Advertise, then wait for a seed or until it is likely that there is none."""
        await self._zeroconf.zeroconf.async_wait_for_start()
        engine = self._zeroconf.zeroconf.engine
        for each in (*engine.readers, *engine.senders):
            close_on_fork(each.sock)
        host, port = split_address(self._address)
        service = AsyncServiceInfo(
            SERVICE,
            f"{self._label}.{SERVICE}",
            port=port,
            parsed_addresses=[host],
            server=f"{self._label}.local.",
        )
        # The name is random, so probing for a conflict would only delay the start.
        sending = await self._zeroconf.async_register_service(service, cooperating_responders=True)
        self._tasks.add(asyncio.ensure_future(sending))
        timer = asyncio.get_running_loop().call_later(BROWSE_S, self._any.set)
        await self._any.wait()
        timer.cancel()

    async def close(self) -> None:
        """Withdraw the service and close the sockets."""
        await self._browser.async_cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._zeroconf.async_close()

    def _changed(self, name: str, state_change: ServiceStateChange, **_: object) -> None:
        if not name.startswith(self._prefix) or name.startswith(self._label):
            return
        if state_change is ServiceStateChange.Removed:
            self._found.pop(name, None)
            self._notify()
        elif len(self._tasks) < LOOKUPS_MAX:
            task = asyncio.create_task(self._look_up(name))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _look_up(self, name: str) -> None:
        service = AsyncServiceInfo(SERVICE, name)
        await service.async_request(self._zeroconf.zeroconf, LOOKUP_MS)
        hosts = service.parsed_addresses(IPVersion.V4Only)
        if hosts and service.port:
            self._found[name] = join_address(hosts[0], service.port)
            trim(self._found, SEEDS_MAX - 1)
            self._any.set()
            self._notify()

    def _notify(self) -> None:
        if self.on_change is not None:
            self.on_change(self.seeds)
