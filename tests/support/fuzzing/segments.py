"""Log recovery and repair. The first byte selects a file to replace, after a crash or a stop."""

from contextlib import suppress

from broker_harness.logs import NOW_MS, batch
from crc32c import crc32c

from orderwire.base import RemoteProtocolError
from orderwire.broker.log import LogConfig, LogDamaged, MemoryStorage, PartitionLog
from orderwire.broker.log.holes import Hole
from orderwire.broker.repair.opening import open_log
from orderwire.broker.repair.ranges import usable_batches
from orderwire.broker.wire.batch import CRC_FROM, walk

CONFIG = LogConfig(segment_bytes=160, index_interval_bytes=64)
FIX_CHECKSUMS = 0x80


def directories():
    storage = MemoryStorage()
    log = PartitionLog.open(storage, CONFIG, NOW_MS)
    for index in range(3):
        log.append(batch(b"v", producer=(1, 0, index)), index // 2, NOW_MS)
    log.holes.store([Hole(3, 4, "cut off when the log opens")])
    storage.write_file("synced", b"")
    storage.write_file("fetched", log.copy(0, 1))
    for step in (log.sync, log.close, lambda: None):
        yield {name: storage.read_file(name) for name in storage.names()}
        step()


CASES = [(files, name) for files in directories() for name in files]


def seeds():
    for index, (files, name) in enumerate(CASES):
        yield bytes([index]) + files[name]
        if name.endswith(".log"):
            yield bytes([index | FIX_CHECKSUMS]) + files[name]


def parse(data):
    files, replaced = CASES[data[0] % FIX_CHECKSUMS % len(CASES)]
    content = bytearray(data[1:])
    if data[0] & FIX_CHECKSUMS:
        with suppress(RemoteProtocolError):
            for at, header in walk(content):
                checksum = crc32c(content[at + CRC_FROM : at + header.size_bytes])
                content[at + CRC_FROM - 4 : at + CRC_FROM] = checksum.to_bytes(4)
    storage, repaired = MemoryStorage(), MemoryStorage()
    for name, stored in (files | {replaced: content}).items():
        storage.write_file(name, stored)
        repaired.write_file(name, stored)
    usable_batches(bytes(content), 1, 3)
    repaired.write_file("damaged", replaced.encode())
    try:
        log = open_log(repaired, CONFIG, NOW_MS)
        assert replaced.endswith(".log") or (log.end_offset, log.damaged_ranges) == (3, [])
        log = PartitionLog.open(storage, CONFIG, NOW_MS)
        log.read(log.start_offset, 1 << 20)
    except LogDamaged as error:
        raise RemoteProtocolError(str(error)) from None
    assert log.start_offset <= log.end_offset
    assert replaced.endswith(".log") or log.end_offset == 3, "intact records were lost"
