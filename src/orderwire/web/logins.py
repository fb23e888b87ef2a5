"""Checks that the brokers still accept a login of the console."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from orderwire.aio.net.addresses import split_address
from orderwire.kernel import OrderwireError
from orderwire.web.client import Brokers
from orderwire.web.direct_requests import LoginRefusedError, log_in

RECHECK_S = 2.0
_DEFAULT_PORT = 9092


class BrokerLogin:
    """One user's login. The last result holds while no broker responds, so outages can be seen."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._checking = asyncio.Lock()
        self._check_at = 0.0
        self._is_refused = False

    async def is_refused(self) -> bool:
        """Log in, unless that was tried recently."""
        async with self._checking:
            if time.monotonic() >= self._check_at:
                with suppress(OrderwireError, OSError):
                    await self._check(await self._brokers.settings())
                self._check_at = time.monotonic() + RECHECK_S
        return self._is_refused

    async def _check(self, settings: Mapping[str, Any]) -> None:
        """Take the first response, so that a broker that is down delays no page."""
        servers = settings["bootstrap.servers"].split(",")
        attempts = [asyncio.to_thread(_refuses, settings, server) for server in servers]
        for attempt in asyncio.as_completed(attempts):
            if (is_refused := await attempt) is not None:
                self._is_refused = is_refused
                return


def _refuses(settings: Mapping[str, Any], server: str) -> bool | None:
    """Return None if the broker does not respond."""
    address = server.strip().rpartition("://")[2]
    if ":" not in address.rpartition("]")[2]:
        address += f":{_DEFAULT_PORT}"
    try:
        log_in(settings, *split_address(address))
    except LoginRefusedError:
        return True
    except (OrderwireError, OSError, ValueError):
        return None
    return False
