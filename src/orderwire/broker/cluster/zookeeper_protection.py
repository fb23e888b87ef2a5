"""Restrict a cluster's existing znodes to its ZooKeeper user.

A znode's permissions are set at creation and are not inherited, so a cluster that first ran without
a user stays open to everyone until each znode is changed.
"""

import asyncio
import logging

from orderwire.broker.coordination.layout import CONFIG, ROOT
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import NoZnode, ZookeeperRefused

_LOG = logging.getLogger(__name__)
_OF_PARTICIPANTS = (f"{ROOT}/domains", f"{ROOT}/groups")
"""Discovery and total-order groups, whose clients may not have the brokers' credentials."""
_SIBLINGS_AT_ONCE = 8
_USERS_AT_ONCE = 256


async def protect_cluster(client: ZookeeperClient) -> None:
    """Remove anonymous access to the cluster's znodes.  Raises ZookeeperUnavailable."""
    refusals: list[ZookeeperRefused] = []

    async def protect(path: str) -> int:
        is_secret = f"{path}/".startswith(f"{CONFIG}/")
        changed = 0
        try:
            is_open = await client.is_public(path, ignore_read=not is_secret)
            if is_open or is_secret or path == ROOT:
                paths = [f"{path}/{name}" for name in await client.children(path)]
                paths = [child for child in paths if child not in _OF_PARTICIPANTS]
                step = _USERS_AT_ONCE if is_secret else _SIBLINGS_AT_ONCE
                for start in range(0, len(paths), step):
                    changed += sum(await asyncio.gather(*map(protect, paths[start : start + step])))
            if is_open:  # After its children, so that the next start resumes an interrupted walk.
                await client.make_private(path)
                changed += 1
        except NoZnode:
            pass
        except ZookeeperRefused as error:
            refusals.append(error)
        return changed

    if count := await protect(ROOT):
        _LOG.warning(
            "restricted %d znodes under %s that were open to every ZooKeeper client; all brokers"
            " now need the same --zookeeper-user. If untrusted clients had access, review the users"
            " and ACLs and change the passwords",
            count,
            ROOT,
        )
    if refusals:
        _LOG.warning("could not check or restrict %d znodes: %s", len(refusals), refusals[0])


async def replace_user(client: ZookeeperClient, old: str, new: str) -> None:
    """Give all of a user's znodes in the client's chroot to another. Raises ZookeeperUnavailable.

    The client must be logged in as both.
    """

    async def visit(path: str) -> list[str]:
        try:
            await client.replace_user(path, old, new)
            return [f"{path.rstrip('/')}/{name}" for name in await client.children(path)]
        except (NoZnode, ZookeeperRefused):  # deleted meanwhile, or a third user's
            return []

    pending = ["/"]
    while pending:
        paths, pending = pending[:_USERS_AT_ONCE], pending[_USERS_AT_ONCE:]
        for children in await asyncio.gather(*map(visit, paths)):
            pending += children
