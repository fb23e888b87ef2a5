"""Losses that no component reports: a deleted spool, removed records and deleted rows."""

import asyncio
import shutil
import socket
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from orderwire.base import stream
from orderwire_lab.chaos.edge.history import STATUS_S, LakeRow, Site
from orderwire_lab.chaos.edge.proxy import Proxy
from orderwire_lab.chaos.edge.sites import Sites
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.rounds import Fault

_STUCK_KILOBITS, _STUCK_BYTES = 200, 450_000
"""An uplink and a sample whose upload outlasts several status records."""
_DELETED_ROWS_MAX = 20
"""In one run of consecutive rows."""


async def delete_spool(sites: Sites, fault: Fault) -> None:
    """Delete a spool with a backlog between two runs of its bridge, during an outage.

    In half of the cases a status record has announced a part of the backlog before.
    """
    site, host, rng = fault.member, sites.hosts[fault.member], stream(fault.seed, "deletion")
    is_announced, kill = rng.random() < 0.5, rng.random() < 0.5
    began = time.monotonic()
    await sites.catch_up(site)
    with ExitStack() as uplink:
        if is_announced:
            await sites.command(site, "trickle")
            uplink.enter_context(host.network.limited(host.name, _STUCK_KILOBITS))
            await sites.command(site, f"send {_STUCK_BYTES}")
            await asyncio.sleep(STATUS_S + 1)
        uplink.enter_context(host.cut_off())
        await asyncio.sleep(fault.seconds / 4 + 1)
        await sites.pause(site)
        async with sites.bridge_down(site, kill=kill):
            shutil.rmtree(host.spool)
            sites.journal.record("spool-deleted", process=site, began=began)
            uplink.close()
            await sites.command(site, "start")
    await sites.forwards(site)


class RemovalFault:
    """A `remove-records` fault. The site's connections pass its proxy for the whole round."""

    def __init__(self, sites: Sites, fault: Fault) -> None:
        self._sites, self._site, self._seconds = sites, fault.member, fault.seconds
        self._network = sites.servers.network
        host, _, port = sites.servers.brokers.rpartition(":")
        self._port = int(port)
        self._proxy = Proxy(sites.journal, (host, self._port), self._new_socket)
        self._rng = stream(fault.seed, "removal")
        self._share = self._rng.choice([0.1, 0.5, 1.0])
        self._takes_first = self._rng.random() < 0.3
        self._takes_last = self._rng.random() < 0.5

    def _new_socket(self) -> socket.socket:
        with self._network.entered(SERVER):
            return socket.socket()

    @asynccontextmanager
    async def intercepting(self) -> AsyncIterator[None]:
        """Send the site's new connections through the proxy, which may remove the first records."""
        client = self._sites.hosts[self._site].name
        if self._takes_first:
            fates = iter([True] * self._rng.randint(1, 20))
            self._proxy.removes = lambda: next(fates, False)
        async with self._proxy.listening() as port:
            with self._network.redirecting(client, SERVER, self._port, port):
                yield

    async def remove_some(self) -> None:
        """Remove a share of the records for the fault's duration."""
        self._proxy.removes = lambda: self._rng.random() < self._share
        await asyncio.sleep(self._seconds / 4 + 0.5)
        await self._sites.catch_up(self._site)
        self._proxy.removes = None

    async def remove_last(self) -> None:
        """Maybe remove all further records, so that no later row reveals the hole."""
        if self._takes_last:
            await self._sites.catch_up(self._site)
            self._proxy.removes = lambda: True
            await asyncio.sleep(0.5)


def choose_rows(site: Site, fault: Fault) -> list[LakeRow]:
    """Choose some of each topic's first, middle or last rows for a `delete-rows` fault."""
    rng = stream(fault.seed, "rows")
    topics = defaultdict(list)
    for row, *duplicates in site.copies.values():
        if not duplicates:
            topics[str(row.name)].append(row)
    chosen = []
    for _, rows in sorted(topics.items()):
        count = min(len(rows), rng.randint(1, _DELETED_ROWS_MAX))
        last = len(rows) - count
        start = rng.choice([0, int(rng.random() * last), last])
        chosen += rows[start : start + count]
    return chosen


def delete_rows(lake: Path, rows: Iterable[LakeRow]) -> None:
    """Delete rows as another program would, with one Delta commit per table."""
    from deltalake import DeltaTable

    offsets: defaultdict[str, defaultdict[str | None, list[str]]]
    offsets = defaultdict(lambda: defaultdict(list))
    for row in rows:
        offsets[row.table][row.name].append(str(row.offset))
    for table, topics in offsets.items():
        conditions = [
            f"(_topic_name = '{name}' AND _offset IN ({', '.join(listed)}))"
            for name, listed in topics.items()
        ]
        DeltaTable(lake / table).delete(" OR ".join(conditions))
