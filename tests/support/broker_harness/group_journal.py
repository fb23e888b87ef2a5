"""Writes the groups of a standalone broker as release 0.1.0 stored them."""

import msgspec

from orderwire.broker.log.frames import pack_frame


def _framed(records):
    return b"".join(pack_frame(msgspec.msgpack.encode(each)) for each in records)


def write_journal(files, records, number=0):
    file = files.create(f"groups-{number}.journal")
    file.append(_framed(records))
    file.sync()
    files.sync_directory()


def write_snapshot(files, records):
    """Write the first snapshot, which journal 1 continues."""
    head = {"type": "head", "number": 1, "version": 1}
    files.replace_file("groups.snapshot", _framed([head, *records]))
