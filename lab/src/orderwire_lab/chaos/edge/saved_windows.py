"""Saves the window of each incident with `orderwire record`, and reads it with rosbags."""

import asyncio
import zlib
from pathlib import Path
from typing import Any

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire_lab.chaos.edge.history import id_of, text_of
from orderwire_lab.chaos.edge.plan import BLACK_BOX, WATCHDOG, WINDOW_S
from orderwire_lab.chaos.edge.sites import Sites


async def save_windows(sites: Sites) -> None:
    """Journal what the file of each incident contains. Call this once the log has everything."""
    margin_ns = round(WINDOW_S * NS_PER_S)
    for number, incident in enumerate(sites.of(BLACK_BOX, "incident")):
        path = sites.folder / f"window-{number}.mcap"
        start_ns, end_ns = incident["end_ns"] - margin_ns, incident["start_ns"] + margin_ns
        await _record(sites, path, start_ns, end_ns)
        content = await asyncio.to_thread(read_window, path)
        window = {"start_ns": start_ns, "end_ns": end_ns, "is_latched": incident["is_latched"]}
        sites.journal.record("saved", process=BLACK_BOX, **window, **content)


async def _record(sites: Sites, path: Path, start_ns: int, end_ns: int) -> None:
    arguments = ["record", str(path), "--overwrite", f"--robot={sites.plan.prefix(BLACK_BOX)}"]
    arguments += [f"--start={start_ns // NS_PER_MS}", f"--end={end_ns // NS_PER_MS}"]
    await sites.operate(arguments, "`record` saves no window of the blackbox")


def read_window(path: Path) -> dict[str, Any]:
    """Return the checksums of a file's messages by id, those of undefined ones, and any error."""
    from rosbags.highlevel import AnyReader

    messages: dict[str, int] = {}
    undefined: list[int] = []
    try:
        with AnyReader([path]) as reader:
            for connection, _, raw in reader.messages():
                if connection.topic == f"/{WATCHDOG}":
                    undefined.append(zlib.crc32(raw))
                    continue
                message: Any = reader.deserialize(raw, connection.msgtype)
                text = text_of(
                    message.data if hasattr(message, "data") else message.header.frame_id
                )
                messages[id_of(text)] = zlib.crc32(text.encode())
    except Exception as error:  # whatever the library raises is the checker's evidence
        return {"messages": messages, "undefined": undefined, "error": repr(error)}
    return {"messages": messages, "undefined": undefined, "error": ""}
