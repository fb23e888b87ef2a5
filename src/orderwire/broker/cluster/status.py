"""Query brokers' status through their internal listeners."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

import msgspec

from orderwire.broker.cluster.frames import (
    ADMINISTRATOR,
    VERSION,
    ClusterHello,
    LinkFrameKind,
    plain_frame,
)
from orderwire.broker.cluster.link import ReplicationLink
from orderwire.broker.coordination.layout import (
    BROKERS,
    BrokerData,
    broker_path,
    decode_broker,
    decode_broker_id,
)
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.net.addresses import split_address
from orderwire.net.connecting import connect
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import NoZnode

STATUS_WAIT_S = 5.0
"""Timeout for connecting and receiving the response."""
_REPEATS_MAX = 20
_REPEAT_S = 0.25


async def ask_status(address: str, tls: Credentials | None = None) -> dict[str, Any]:
    """Return a broker's status.  Raises OSError, TimeoutError, LocalProtocolError."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[dict[str, Any]] = loop.create_future()

    def received(link: ReplicationLink, kind: int, content: memoryview) -> None:
        if kind == LinkFrameKind.STATUS and not answer.done():
            answer.set_result(msgspec.json.decode(content, type=dict[str, Any]))

    def on_handshake(link: ReplicationLink, hello: ClusterHello) -> None:
        link.send(plain_frame(LinkFrameKind.STATUS))
        link.flush()

    def ended(link: ReplicationLink, why: str) -> None:
        if not answer.done():
            answer.set_exception(ConnectionError(f"{address}: {why}"))

    host, port = split_address(address)
    hello = ClusterHello(
        VERSION,
        cluster_id="",
        source=ADMINISTRATOR,
        incarnation="",
        connection=1,
        target=ADMINISTRATOR,
    )
    link = ReplicationLink(
        hello=hello, greeted=on_handshake, received=received, settled=lambda: None, ended=ended
    )
    try:
        async with asyncio.timeout(STATUS_WAIT_S):
            await connect(lambda: link, host, port, ssl=None if tls is None else tls.client)
            return await answer
    finally:
        answer.cancel()  # otherwise `ended` sets an exception that is never retrieved
        link.close("asked")


async def query_current_status(
    address: str, topics: Mapping[str, KafkaTopic], tls: Credentials | None = None
) -> dict[str, Any]:
    """Like `ask_status`, but give the broker some time to learn that a move has finished.

    `topics` are those in ZooKeeper, by name. A broker learns of their changes through a watch.
    """

    def is_outdated(partition: Mapping[str, Any]) -> bool:
        topic = topics.get(partition["topic"])
        index = partition["partition"]
        if topic is None or index >= topic.partitions or index in topic.moves:
            return False
        return not set(topic.removed.get(index, ())).isdisjoint(partition["replicas"])

    status = await ask_status(address, tls)
    for _ in range(_REPEATS_MAX):
        if not any(map(is_outdated, status["partitions"])):
            break
        await asyncio.sleep(_REPEAT_S)
        status = await ask_status(address, tls)
    return status


async def find_brokers(client: ZookeeperClient) -> dict[int, BrokerData]:
    """Return the registered brokers by ascending id. Raises Malformed, ZookeeperUnavailable."""
    found: dict[int, BrokerData] = {}
    try:
        names = await client.children(BROKERS)
    except NoZnode:
        return found
    for name in names:
        broker = decode_broker_id(f"{BROKERS}/{name}", name)
        with contextlib.suppress(NoZnode):
            znode = await client.get(broker_path(broker))
            found[broker] = decode_broker(broker_path(broker), znode.data)
    return dict(sorted(found.items()))
