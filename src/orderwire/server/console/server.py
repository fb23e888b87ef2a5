"""Serve the console with uvicorn, on the caller's event loop."""

import asyncio
import socket
from collections.abc import AsyncIterator, Collection
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from pathlib import Path

import uvicorn

from orderwire.base import LocalProtocolError
from orderwire.net.addresses import join_address, looked_up, split_address
from orderwire.net.renewal import TlsFiles
from orderwire.server.console.app import Console, ConsoleSettings
from orderwire.server.console.guard import ConsoleGuard

SHUTDOWN_S = 2


class _Server(uvicorn.Server):
    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()


@asynccontextmanager
async def serving(
    settings: ConsoleSettings,
    listen: str,
    hosts: Collection[str],
    tls: tuple[Path, Path] | None,
    console: Console | None = None,
) -> AsyncIterator[str]:
    """Serve until the block ends, and yield the bound address.

    `hosts` are the accepted values of the Host header, and `tls` is a certificate with its key.
    The `console`, by default a new one, is closed at the end. Raises LocalProtocolError, OSError.
    """
    console = console or Console(settings)
    config = uvicorn.Config(
        ConsoleGuard(console.app, hosts, settings.users, console.is_revoked),
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=SHUTDOWN_S,
    )
    config.load()
    try:
        config.ssl = TlsFiles(*tls).server if tls else None
    except LocalProtocolError as error:
        raise LocalProtocolError(f"--https-cert and --https-key: {error}") from None
    family, address = await looked_up(listen)
    try:
        listener = socket.create_server(address, family=family)
    except OSError as error:
        raise OSError(f"cannot listen on {listen}: {error}; choose another --listen") from None
    server = _Server(config)
    with listener:
        running = asyncio.create_task(server.serve([listener]))
        try:
            yield join_address(split_address(listen)[0], listener.getsockname()[1])
        finally:
            server.should_exit = True
            await running
            await console.close()
