"""Store a cluster's users and ACLs in ZooKeeper, and pass every change to the broker's guard.

The znodes are `config/secret`, `config/users/<percent-encoded name>` and those of `AclStore`.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine, Mapping
from typing import Any
from urllib.parse import quote, unquote

import msgspec

from orderwire.base import NS_PER_S, LocalProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.cluster.zookeeper_acls import AclStore
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.security.acls import AclsDamaged
from orderwire.broker.security.guard import SECRET_BYTES, Change, Done, Guard
from orderwire.kafka.error_codes import ErrorCode
from orderwire.net.zookeeper.errors import (
    NoZnode,
    RequestTooLarge,
    ZnodeExists,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import ZnodeFolder

STARTUP_TIMEOUT_NS = 60 * NS_PER_S
"""How long a starting broker retries its security setup while ZooKeeper is unavailable."""
_LOG = logging.getLogger(__name__)
_SECRET = "secret"
_CHANGES_MAX = 1_000
"""Limit on changes in flight."""

_Credentials = dict[str, str]


class ClusterSecurity:
    """The `SecurityStore` of a cluster member. Call `tell` before accepting clients."""

    def __init__(
        self, config: ZnodeFolder, users: ZnodeFolder, settled: Callable[[], None]
    ) -> None:
        """`settled` runs after each change's `done`, to send the response."""
        self._config = config
        self._acls = AclStore(config)
        self._users = users
        self._settled = settled
        self._guard: Guard | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def tell(self, guard: Guard) -> None:
        """Load the users and ACLs into a guard, and keep it current.

        Raises AclsDamaged and the ZooKeeper client's errors.
        """
        guard.store = self
        self._guard = guard
        self._on_users(set(self._users.znodes))
        self._users.listeners.append(self._on_users)
        if guard.dormant:  # It needs neither the secret nor ACLs, so do not delay the startup.
            return
        await self._config.scope.retry(lambda: self._load(guard), STARTUP_TIMEOUT_NS)
        self._config.listeners.append(self._on_config)

    async def _load(self, guard: Guard) -> None:
        try:
            await self._config.put(_SECRET, secrets.token_bytes(SECRET_BYTES), None)
        except ZnodeExists:
            await self._config.read(_SECRET)
        if await self._config.scope.client.is_public(self._users.path):
            _LOG.warning(
                "any client of ZooKeeper can read the SCRAM credentials and change users and ACLs;"
                " restart all brokers with --zookeeper-user to restrict access"
            )
        guard.accounts.secret = self._config.znodes[_SECRET].data
        guard.told_rules(await self._acls.load())

    def close(self) -> None:
        """Cancel the changes in flight."""
        for task in list(self._tasks):
            task.cancel()

    def _on_config(self, names: set[str]) -> None:
        assert self._guard is not None
        try:
            rules = self._acls.current()
            if rules is not None:  # Otherwise the missing part's arrival calls this again.
                self._guard.told_rules(rules)
        except AclsDamaged as error:
            _LOG.error("keeping the previous ACLs: %s", error)

    def _on_users(self, names: set[str]) -> None:
        assert self._guard is not None
        for name in names:
            znode = self._users.znodes.get(name)
            texts: _Credentials = {}
            if znode is not None:
                try:
                    texts = msgspec.json.decode(znode.data, type=_Credentials)
                except UNREADABLE:
                    self._guard.damaged += 1
                    _LOG.error(
                        "the credentials of user %r are corrupt; set them again", unquote(name)
                    )
            self._guard.told_user(unquote(name), texts)

    def put_user(self, name: str, texts: Mapping[str, str], done: Done) -> None:
        """Replace a user's credentials on all brokers. Empty `texts` delete the user."""
        self._start_change(self._put_user(quote(name, safe=""), texts), done)

    async def _put_user(self, name: str, texts: Mapping[str, str]) -> None:
        if texts:
            await self._users.put(name, msgspec.json.encode(texts))
            return
        try:
            await self._users.remove(name)
        except NoZnode:
            await self._users.read()

    def change_rules(self, change: Change, done: Done) -> None:
        """Change the ACLs on all brokers. `change` is applied to the latest stored rules."""
        self._start_change(self._acls.change(change), done)

    def _start_change(self, work: Coroutine[Any, Any, None], done: Done) -> None:
        if len(self._tasks) >= _CHANGES_MAX:
            work.close()
            done(
                Refusal(
                    ErrorCode.COORDINATOR_NOT_AVAILABLE,
                    "too many user and ACL changes are in flight",
                )
            )
            return

        async def execute() -> None:
            refusal: Refusal | None = None
            try:
                await work
            except (LocalProtocolError, AclsDamaged, RequestTooLarge) as error:
                refusal = Refusal(ErrorCode.INVALID_REQUEST, str(error))
            except (ZookeeperUnavailable, ZookeeperRefused) as error:
                refusal = Refusal(ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error))
            done(refusal)
            self._settled()

        task = asyncio.get_running_loop().create_task(execute())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
