"""Domains on loopback, for tests of participants that find each other."""

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from polling import DEADLINE_S, Poller

from orderwire.messaging.discovery.core.bootstrap import BootstrapServer
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets.host import DiscoveryHost, monotonic_now
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport

Test = Callable[[], Coroutine[Any, Any, None]]


def in_a_loop(test: Test) -> Callable[..., None]:
    """Let a coroutine be a test."""

    @functools.wraps(test)
    def run(**fixtures: object) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), DEADLINE_S))

    return run


@asynccontextmanager
async def domain(name: str, id_space: int = 16, credentials: Any = None) -> AsyncIterator[str]:
    """Run a bootstrap server; its address."""
    transport = await DiscoveryTransport.open("127.0.0.1:0", domain=name, credentials=credentials)
    core = BootstrapServer(BootstrapSettings(id_space=id_space), monotonic_now(), epoch=1)
    host: DiscoveryHost[Any, Any] = DiscoveryHost(core, transport, lambda indication: None)
    try:
        yield host.address
    finally:
        await host.close()


until = Poller().until


async def first(reader: Any) -> bytes:
    """The data of the next sample."""
    async for sample in reader:
        data = sample.data
        assert isinstance(data, bytes)
        return data
    raise AssertionError("the reader ended")
