"""The logins of the console and the SQL service: their permissions, revocation and failures."""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from orderwire.base import OrderwireError

if TYPE_CHECKING:
    from orderwire.server.console.client import ConsoleBrokers

RECHECK_S = 2.0
FAILURES_MAX = 10
FAILURE_WINDOW_S = 60.0
"""A client address may fail to log in `FAILURES_MAX` times per window."""


class FailedLogins:
    """Counts failed logins per client address. All counts restart at the end of a window."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._window_end = 0.0

    def is_blocked(self, client: str) -> bool:
        """Return whether an address has failed too often."""
        if (now := time.monotonic()) >= self._window_end:
            self._counts.clear()
            self._window_end = now + FAILURE_WINDOW_S
        return self._counts[client] >= FAILURES_MAX

    def add(self, client: str) -> None:
        """Count a failure."""
        self._counts[client] += 1


class Logins:
    """What each user may do. The arguments are those of `ConsoleSettings`."""

    def __init__(
        self,
        users: Mapping[str, str],
        table_users: Collection[str],
        client_config: Mapping[str, str],
        brokers: str | None = None,
        address: str | None = None,
    ) -> None:
        self.users = users
        self._table_users = table_users
        self._config = client_config
        self._servers = brokers
        self._address = address
        self._passed_on = {
            user: BrokerLogin(self.brokers(user)) for user in users if self.principal(user)
        }

    def principal(self, user: str | None) -> str | None:
        """Return the user as which to connect to the brokers, or None for the service's own."""
        config = self._config
        sasl = config.get("security.protocol", "").lower().startswith("sasl")
        mechanism = config.get("sasl.mechanism") or config.get("sasl.mechanisms", "")
        forwards = (
            sasl and mechanism.startswith(("PLAIN", "SCRAM")) and "sasl.username" not in config
        )
        return user if forwards else None

    def brokers(self, login: str | None) -> "ConsoleBrokers":
        """Return how to connect on behalf of a user."""
        from orderwire.server.console.client import (
            ConsoleBrokers,  # Kafka's codec is slow to import
        )

        config = dict(self._config)
        if (user := self.principal(login)) is not None:
            config |= {"sasl.username": user, "sasl.password": self.users[user]}
        return ConsoleBrokers(self._servers, self._address, config)

    def may_see_tables(self, user: str | None) -> bool:
        """Return whether a user may read the lakes' tables.

        Tables bypass the brokers' ACLs, so a user of the brokers must be listed.
        """
        if allowed := self._table_users:
            return "*" in allowed or user in allowed
        return self.principal(user) is None

    async def is_revoked(self, user: str) -> bool:
        """Return whether logins are passed to the brokers, and these refuse this user's."""
        return user in self._passed_on and await self._passed_on[user].is_refused()


class BrokerLogin:
    """One user's login. The last result holds while no broker responds, so outages can be seen."""

    def __init__(self, brokers: "ConsoleBrokers") -> None:
        self._brokers = brokers
        self._checking = asyncio.Lock()
        self._check_at = 0.0
        self._is_refused = False

    async def is_refused(self) -> bool:
        """Return whether the brokers refuse the login. Log in unless that was tried recently."""
        async with self._checking:
            if time.monotonic() >= self._check_at:
                with suppress(OrderwireError, OSError):
                    await self._check(await self._brokers.settings())
                self._check_at = time.monotonic() + RECHECK_S
        return self._is_refused

    async def _check(self, settings: Mapping[str, Any]) -> None:
        """Try the login at all bootstrap servers, and store the result.

        The first response counts, so that a broker that is down delays no page.
        """
        servers = settings["bootstrap.servers"].split(",")
        attempts = [asyncio.to_thread(_refuses, settings, server) for server in servers]
        for attempt in asyncio.as_completed(attempts):
            if (is_refused := await attempt) is not None:
                self._is_refused = is_refused
                return


def _refuses(settings: Mapping[str, Any], server: str) -> bool | None:
    """Return whether a broker refuses the login, or None if it does not respond."""
    from orderwire.kafka.clients.connection import (
        KafkaConnection,
        LoginRefusedError,
        bootstrap_address,
    )

    try:
        KafkaConnection(settings, *bootstrap_address(server)).close()
    except LoginRefusedError:
        return True
    except (OrderwireError, OSError, ValueError):
        return None
    return False
