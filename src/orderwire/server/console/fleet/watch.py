"""Polls the brokers for the fleet's state. No robot or ingest has to be reachable."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

from confluent_kafka import KafkaException

from orderwire.base import NS_PER_MS
from orderwire.records.rights import read_remedy
from orderwire.records.status.clock import BrokerClock
from orderwire.records.status.follower import StatusFollower
from orderwire.server.console.admin import AdminRequests, kafka_admin
from orderwire.server.console.client import REQUEST_S, ConsoleBrokers, ConsoleClient
from orderwire.server.console.cluster import WARNINGS_MAX
from orderwire.server.console.fleet.ingests import Ingests
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.server.console.polling import PollResult, Row, UnavailableError


class FleetWatch:
    """The sources, their losses, and the ingests."""

    def __init__(self, brokers: ConsoleBrokers) -> None:
        self._brokers = brokers
        self._roster = SourceRoster()
        self._ingests = Ingests()
        self._clock = BrokerClock(self._roster.fold)
        self._clients: tuple[ConsoleClient, StatusFollower] | None = None
        self._in_use = threading.RLock()
        """A cancelled poll continues in its thread."""

    async def poll(self) -> PollResult:
        """Read the new status records and the ingests' offsets. Raises UnavailableError."""
        settings = self._clients[0].settings if self._clients else await self._brokers.settings()
        return await asyncio.to_thread(self._poll, settings)

    async def disconnect(self) -> None:
        """Close the clients. The next poll continues where this one ended."""
        await asyncio.to_thread(self._disconnect)

    def _disconnect(self) -> None:
        with self._in_use:
            clients = self._clients
            self._clients = None
            if clients is not None:
                clients[1].close()

    def _poll(self, settings: Mapping[str, Any]) -> PollResult:
        with self._in_use:
            try:
                if self._clients is None:
                    client = ConsoleClient(kafka_admin.AdminClient, settings)
                    self._clients = client, StatusFollower(settings, self._roster.fold)
                return self._snapshot(*self._clients)
            except UnavailableError:
                self._disconnect()  # the next poll looks the brokers up again
                raise
            except KafkaException as error:
                self._disconnect()
                raise UnavailableError(f"cannot read the status: {error.args[0].str()}") from None

    def _snapshot(self, client: ConsoleClient, follower: StatusFollower) -> PollResult:
        requests = AdminRequests(client)
        metadata = client.metadata()
        client.api.poll(0)
        sources = self._read_sources(follower)
        for reason, count in Counter(follower.unreadable.values()).items():
            requests.warn(f"The status of {count:,} of the sources is missing: {reason}")
        for topic in sorted(follower.denied - follower.unreadable.keys()):
            requests.warn(f"This page may be wrong without the topic {topic}; {read_remedy(topic)}")
        ingests = self._ingests.rows(requests, metadata)
        summary = _totals(sources, ingests) | {"warnings": list(requests.warnings)[:WARNINGS_MAX]}
        tables = {"sources": sources, "losses": self._roster.losses(), "ingests": ingests}
        tables |= {"kept": self._roster.kept(), "windows": self._roster.windows()}
        tables["startups"] = self._roster.startups()
        return PollResult(summary, tables)

    def _read_sources(self, follower: StatusFollower) -> list[Row]:
        began_ms = time.time_ns() // NS_PER_MS
        self._clock.before_read(began_ms)
        changed = follower.read(REQUEST_S)
        self._clock.after_read(time.time_ns() // NS_PER_MS, is_complete=not follower.unreadable)
        self._roster.keep_only(follower.existing)
        self._roster.update(changed, follower.unreadable)
        return self._roster.rows(began_ms + self._clock.offset_ms)


def _totals(sources: list[Row], ingests: list[Row]) -> Row:
    lags = [row["lag"] for row in ingests]
    return {
        "sources": sum(row["state"] != "finished" for row in sources),
        "online": sum(row["state"] == "online" for row in sources),
        "switched_off": sum(row["switched_off"] for row in sources),
        "rate": sum(row["rate"] or 0 for row in sources),
        "backlog": sum(row["backlog"] for row in sources),
        "estimated_backlog": sum(row["estimated_backlog"] for row in sources),
        "backlog_age_s": max((row["backlog_age_s"] for row in sources), default=0),
        "lost": sum(row["lost"] for row in sources),
        "unknown_gaps": sum(row["unknown_gaps"] for row in sources),
        "certificates_due": sum(row["certificate_due"] for row in sources),
        "ingests": len(ingests),
        "ingests_down": sum(row["problem"] for row in ingests),
        "lag": sum(lags) if lags and None not in lags else None,
    }
