"""The disk state of the only broker of `orderwire up`, which has no internal listener.

The broker adds it to its response to `deployment.TCP_REQUEST`. That needs no login, so it names
neither topics nor paths.
"""

import asyncio
import ssl
from contextlib import suppress

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.net.addresses import split_address
from orderwire.net.deployment import TCP_REQUEST

_RESPONSE_BYTES_MAX = 4_096


class _Report(msgspec.Struct):
    bad_disks: dict[str, str] | None = None


def with_bad_disks(ports: bytes, bad_disks: dict[str, str]) -> bytes:
    """Add "full" or "hung" by broker id to the JSON of a deployment's ports."""
    return msgspec.json.encode(msgspec.json.decode(ports) | {"bad_disks": bad_disks})


async def query_bad_disks(address: str) -> dict[str, str] | None:
    """Request the disks that are "full" or "hung", by broker id. Raises OSError.

    Returns None if the broker requires a client certificate.
    """
    # Like the ports, the state is public, and the request carries no credentials.
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    for tls in (None, unverified):
        reader, writer = await asyncio.open_connection(*split_address(address))
        try:
            with suppress(OSError, *UNREADABLE):
                if tls is not None:
                    await writer.start_tls(tls)
                writer.write(TCP_REQUEST.ljust(8))  # long enough for a TLS listener to reject
                response = await reader.read(_RESPONSE_BYTES_MAX)
                return msgspec.json.decode(response, type=_Report).bad_disks
        finally:
            writer.transport.abort()
    return None
