"""The metrics and readiness of child processes, reported through their supervisor."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping

import msgspec

from orderwire.net.addresses import split_address
from orderwire.net.monitoring.families import Family, by, gauge

CHILD_OPTION = "--http=127.0.0.1:0"
FAMILIES_PATH = "/families"
"""The metrics as MessagePack, which is much cheaper to merge than their text."""
_TIMEOUT_S = 4.0
"""Less than the time that the supervisor has to respond."""


class ChildMonitor:
    """Asks each child's own HTTP endpoint."""

    def __init__(self, addresses: Callable[[], Mapping[str, str | None]]) -> None:
        """`addresses` returns the endpoints by service name; `None` while a service starts."""
        self._addresses = addresses

    async def unready(self) -> list[str]:
        """Name each child that is down, hung or not ready."""
        return [
            f"{name}: {body.decode(errors='replace').strip()}"
            for name, (ok, body) in (await self._get_all("/readyz")).items()
            if not ok
        ]

    async def metrics(self) -> list[Family]:
        """Return all children's metrics with the label `service`."""
        responses = await self._get_all(FAMILIES_PATH)
        families = []
        for name, (ok, body) in responses.items():
            for family in msgspec.msgpack.decode(body, type=list[Family]) if ok else ():
                for _, labels, _ in family.samples:
                    labels["service"] = name
                families.append(family)
        up = by("service", {name: ok for name, (ok, _) in responses.items()})
        return [gauge("service_up", "Whether a supervised service responds.", up), *families]

    async def _get_all(self, path: str) -> dict[str, tuple[bool, bytes]]:
        addresses = self._addresses()
        responses = await asyncio.gather(*(_get(address, path) for address in addresses.values()))
        return dict(zip(addresses, responses, strict=True))


async def _get(address: str | None, path: str) -> tuple[bool, bytes]:
    if address is None:
        return False, b"starting"
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*split_address(address))
            with contextlib.closing(writer):
                writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                header, _, body = (await reader.read()).partition(b"\r\n\r\n")
    except OSError:
        return False, b"does not respond"
    complete = f"Content-Length: {len(body)}\r\n".encode() in header
    return complete and header.startswith(b"HTTP/1.0 200"), body
