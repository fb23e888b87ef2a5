"""A broker behind a proxy that records when its clients' bytes arrive."""

import time
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

from loopback import free_members

from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.wires import Wires


@asynccontextmanager
async def proxied_broker(folder):
    """Yield the proxy's `address`, and its `arrivals` as monotonic times and sizes."""
    listen, arrivals = free_members("log")["log"], []

    async def observe(data, is_request):
        if is_request:
            arrivals.append((time.monotonic(), len(data)))

    with closing(Wires()) as wires:
        address = wires.forward("uplink", listen, observer=observe)
        with BrokerProcess.start(folder, f"--advertise={address}", listen=listen, tied=True):
            yield SimpleNamespace(address=address, arrivals=arrivals)
