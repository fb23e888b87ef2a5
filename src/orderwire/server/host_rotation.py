"""How the hosts of `orderwire up --hosts` replace their shared secrets, without an outage.

All hosts first adopt the same new secrets. Three rounds follow. In each, the hosts restart their
ZooKeeper server and brokers in the order of the list, while every replica is in sync:

1. They trust both CAs, and log in to ZooKeeper as both users.
2. They present the new certificate, and log in as the new user.
3. They trust only the new CA.

Before rounds 2 and 3, the first host gives every znode to the new user. Hosts in neighbouring
rounds work together, and each stores its step, so a rotation continues after any interruption.
"""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from orderwire.base import OrderwireError
from orderwire.base.files import write_atomically
from orderwire.server.host_exchange import HostExchange
from orderwire.server.host_record import LAST_STEP, HostRecord, Rotation, Secrets

_LOG = logging.getLogger(__name__)

REQUEST_FILE = "internal/rotation-request"
"""`orderwire cluster rotate-credentials` creates it, and `up` removes it once it has begun."""
STATE_FILE = "internal/rotation-state"
"""One line for that command to print."""
POLL_S = 0.5
ROUNDS = LAST_STEP // 2


class HostServices(Protocol):
    """What a rotation needs of a host's supervisor."""

    async def apply_secrets(self) -> None:
        """Restart the services, unless they run with `secrets_in_use`. Raises OSError."""

    async def unhealthy(self) -> str | None:
        """Return why no host may stop now, if there is a reason."""

    async def replace_zookeeper_user(self, old: str, new: str) -> None:
        """Give the brokers' znodes to the new user. Raises OrderwireError."""


def secrets_in_use(record: HostRecord) -> Secrets:
    """Return what a host's services must be started with."""
    old, rotation = record.secrets, record.rotation
    assert old is not None
    if rotation is None or rotation.round == 0:
        return old
    new = rotation.secrets
    if rotation.round == 1:
        users = f"{old.zookeeper_user}\n{new.zookeeper_user}"
        return replace(old, ca=old.ca + new.ca, zookeeper_user=users)
    return replace(new, ca=old.ca + new.ca) if rotation.round == 2 else new


def _adopted(own: HostRecord, peers: Sequence[HostRecord]) -> HostRecord:
    """Join the peers' rotation. Of two that were requested at once, all choose the same."""
    begun = [
        each.rotation.secrets
        for each in (own, *peers)
        if each.rotation is not None and each.rotations == own.rotations
    ]
    if not begun or (own.rotation is not None and own.rotation.step):
        return own
    secrets = min(begun, key=lambda each: each.ca)
    return replace(own, version=3, rotation=Rotation(secrets=secrets))


def _awaited_host(own: HostRecord, peers: Sequence[HostRecord]) -> str | None:
    """Return a host that must advance before this one leaves an even step."""
    assert own.rotation is not None
    for peer in peers:
        goes_first = peer.index < own.index and own.rotation.step < LAST_STEP
        if peer.progress < own.progress + 2 * goes_first:
            return peer.host
        if peer.rotations == own.rotations and (
            peer.rotation is None or peer.rotation.secrets != own.rotation.secrets
        ):
            return peer.host
    return None


class Rotator:
    """Takes one host through the rotations that are requested on any host."""

    def __init__(self, data: Path, exchange: HostExchange, services: HostServices) -> None:
        self._data = data
        self._exchange = exchange
        self._services = services
        self._state = ""

    async def run(self) -> None:
        """Run until cancelled. Call it once the services have started."""
        while True:
            await asyncio.sleep(POLL_S)
            try:
                state = await self._advance()
            except (OSError, OrderwireError) as error:
                state = f"retrying: {error}"
            if state is not None:
                self._report(state)

    async def _advance(self) -> str | None:
        """Take the next step if that is possible, and return the state if it is worth a report."""
        exchange, request = self._exchange, self._data / REQUEST_FILE
        exchange.save(_adopted(exchange.record, exchange.peers))
        rotation = exchange.record.rotation
        if rotation is None:
            return self._begin() if request.exists() else None
        request.unlink(missing_ok=True)
        prefix = f"round {min(rotation.step // 2 + 1, ROUNDS)} of {ROUNDS}"
        if rotation.step % 2:
            await self._services.apply_secrets()
        elif waiting := self._missing_hosts():
            return f"{prefix}: {waiting}"
        elif host := _awaited_host(exchange.record, exchange.peers):
            return f"{prefix}: waiting for {host}"
        elif rotation.step == LAST_STEP:
            record = exchange.record
            count = record.rotations + 1
            exchange.save(replace(record, secrets=rotation.secrets, rotation=None, rotations=count))
            return "finished; all hosts refuse the old credentials"
        elif rotation.step and exchange.record.index == 0:
            assert exchange.record.secrets is not None
            await self._services.replace_zookeeper_user(
                exchange.record.secrets.zookeeper_user, rotation.secrets.zookeeper_user
            )
        if reason := await self._services.unhealthy():
            return f"{prefix}: waiting until every replica is in sync; {reason}"
        exchange.save(replace(exchange.record, rotation=replace(rotation, step=rotation.step + 1)))
        return None if rotation.step % 2 else f"{prefix}: restarting this host's services"

    def _begin(self) -> str:
        exchange = self._exchange
        record = exchange.record
        if waiting := self._missing_hosts():
            return waiting
        for peer in exchange.peers:
            if peer.rotations != record.rotations:
                return f"waiting until {peer.host} has finished the previous rotation"
        exchange.save(replace(record, version=3, rotation=Rotation(secrets=Secrets.create())))
        return "created new credentials"

    def _missing_hosts(self) -> str | None:
        record = self._exchange.record
        present = {each.host for each in (record, *self._exchange.peers) if each.deployment}
        missing = ", ".join(host for host in record.hosts if host not in present)
        return f"waiting for {missing}; start or replace every host" if missing else None

    def _report(self, state: str) -> None:
        if state == self._state:
            return
        self._state = state
        _LOG.info("rotating the hosts' credentials: %s", state)
        try:
            write_atomically(self._data / STATE_FILE, state.encode(), sync=False)
        except OSError as error:
            _LOG.warning("cannot write %s: %s", self._data / STATE_FILE, error)
