"""The storage of Kafka ACLs in a real ZooKeeper: formats, sizes, races and failures."""

import asyncio
import base64
import contextlib
from collections.abc import AsyncIterator, Iterator
from itertools import count
from random import Random

import pytest

from orderwire.base import NS_PER_S
from orderwire.broker.cluster.zookeeper_acls import AclStore
from orderwire.broker.security.acls import (
    BINDINGS_MAX,
    AclsDamaged,
    Binding,
    Operation,
    PatternType,
    Permission,
    ResourceType,
    encode_rules,
)
from orderwire.net.zookeeper.client import ClientSettings, ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.net.zookeeper.folder import ZnodeFolder
from orderwire.net.zookeeper.scope import SessionScope
from orderwire.net.zookeeper.server import managed_zookeeper

pytestmark = pytest.mark.network

CHROOTS = count()
STORED_RULE = (
    b'{"resource_type":2,"name":"%b","pattern_type":3,"principal":"User:ann","host":"*",'
    b'"operation":3,"permission":3}'
)
STORED_PART = base64.b64decode(
    "eJytjbEKgDAMRP8lo3TSrf/hJCJRAhZsWpI4iPjvBnR2cnt39+CGE4S07LLQZEcliG0AxuwACAEqmpHw"
    "u3VeSOIlVdxc6JUkIrN7a1HzpnEslQQtFX58kpxUn3iFj7v5/7vxBpASSgA="
)
"""A version 2 snapshot with rules for the topics a and b."""
STORED_MANIFEST = b'{"version":2,"parts":["acls-0-ab-0"],"added":[%b],"removed":[%b]}' % (
    STORED_RULE % b"c",
    STORED_RULE % b"a",
)


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[str]:
    with managed_zookeeper() as server:
        yield server.address


@contextlib.asynccontextmanager
async def new_config(zookeeper: str) -> AsyncIterator[ZnodeFolder]:
    patient = ClientSettings(session_ns=60 * NS_PER_S, reply_ns=30 * NS_PER_S)
    async with ZookeeperClient(f"{zookeeper}/{next(CHROOTS)}", patient) as client:
        await client.ensure("/config")
        yield ZnodeFolder(SessionScope(client), "/config")


def other_store(config: ZnodeFolder) -> AclStore:
    return AclStore(ZnodeFolder(config.scope, config.path))


def rule(name: object) -> Binding:
    return Binding(
        ResourceType.TOPIC,
        str(name),
        PatternType.LITERAL,
        "User:ann",
        "*",
        Operation.READ,
        Permission.ALLOW,
    )


def test_version_1_grows_to_the_limit_in_small_writes_and_shrinks_back(zookeeper: str) -> None:
    random = Random(1)
    rules = [rule(random.randbytes(128).hex()) for _ in range(BINDINGS_MAX)]

    async def run() -> None:
        async with new_config(zookeeper) as config:
            stored = b",".join(STORED_RULE % each.name.encode() for each in rules[:600])
            await config.put("acls", b"[%b]" % stored)
            store = AclStore(config)
            await store.change(lambda old: old + rules[600:-1])
            names = set(config.znodes)
            await store.change(lambda old: old + rules[-1:])
            assert set(config.znodes) == names
            assert len(config.znodes["acls"].data) < 1_000
            assert sorted(await other_store(config).load()) == sorted(rules)
            await store.change(lambda old: rules[:3])
            assert list(config.znodes) == ["acls"]
            assert config.znodes["acls"].data == encode_rules(rules[:3])

    asyncio.run(run())


def test_version_2_is_read_and_corruption_is_not_mistaken_for_no_acls(zookeeper: str) -> None:
    async def run() -> None:
        async with new_config(zookeeper) as config:
            await config.put("acls", STORED_MANIFEST)
            with pytest.raises(AclsDamaged, match="missing"):
                await other_store(config).load()
            for corrupt in (b"", b"junk", STORED_PART[:40]):
                await config.put("acls-0-ab-0", corrupt)
                with pytest.raises(AclsDamaged, match="corrupt"):
                    await other_store(config).load()
            await config.put("acls-0-ab-0", STORED_PART)
            assert await other_store(config).load() == [rule("b"), rule("c")]
            await config.put("acls", STORED_MANIFEST.replace(b'"version":2', b'"version":3'))
            with pytest.raises(AclsDamaged, match="newer format"):
                await other_store(config).load()

    asyncio.run(run())


def test_concurrent_writers_lose_nothing(zookeeper: str) -> None:
    async def write(store: AclStore, first: int) -> None:
        for start in range(first, first + 800, 200):
            await store.change(lambda old, at=start: [*old, *map(rule, range(at, at + 200))])

    async def run() -> None:
        async with new_config(zookeeper) as config:
            await asyncio.gather(*(write(other_store(config), n * 800) for n in range(3)))
            assert sorted(await AclStore(config).load()) == sorted(map(rule, range(2_400)))
            assert len(config.znodes) == 2

    asyncio.run(run())


def test_interrupted_change_has_no_effect_and_its_parts_are_deleted(
    zookeeper: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def disconnected(*arguments: object) -> None:
        raise ZookeeperUnavailable

    async def run() -> None:
        async with new_config(zookeeper) as config:
            store = AclStore(config)
            await store.change(lambda old: [rule("a")])
            monkeypatch.setattr(config.scope.client, "set", disconnected)
            with pytest.raises(ZookeeperUnavailable):
                await store.change(lambda old: list(map(rule, range(1_000))))
            monkeypatch.undo()
            assert len(config.znodes) == 2
            await store.change(lambda old: [*old, rule("b")])
            assert await store.load() == [rule("a"), rule("b")]
            assert list(config.znodes) == ["acls"]

    asyncio.run(run())
