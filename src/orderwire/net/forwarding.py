"""Copies one direction of a forwarded connection."""

import asyncio
from contextlib import suppress

_READ_BYTES = 1 << 16


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy until either side ends or fails, and then close the writer."""
    with suppress(OSError):
        while (data := await reader.read(_READ_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
    if not writer.is_closing():
        writer.close()
