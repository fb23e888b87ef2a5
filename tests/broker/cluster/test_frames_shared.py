"""What is told to several brokers becomes a frame once."""

import asyncio
from typing import Any

import msgspec
import pytest

from orderwire.broker.cluster import links as cluster_links
from orderwire.broker.cluster.frames import (
    LinkFrameKind,
    PeerRequest,
    ReplicationCodec,
    message_frame,
)
from orderwire.broker.cluster.link import ReplicationLink
from orderwire.broker.cluster.links import ClusterLinks
from orderwire.broker.replication.active.messages import Commit, Copied, SyncClose
from orderwire.broker.replication.standby.messages import Lead, Records
from orderwire.broker.replication.view import BrokerId


class _Link:
    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.deferred: dict[Any, Any] = {}

    def send(self, frame: Any) -> None:
        self.sent.append(frame)

    def flush(self) -> None:
        pass


def _links(count: int) -> tuple[ClusterLinks, list[_Link]]:
    def nothing(*_: Any) -> None:
        pass

    links = ClusterLinks(
        BrokerId(0),
        lambda: "cluster",
        "life",
        ReplicationCodec({}),
        tls=None,
        connected=nothing,
        disconnected=nothing,
        received=nothing,
        requested=nothing,
        process_ended=nothing,
        settled=nothing,
        status=lambda: b"",
    )
    peers = [_Link() for _ in range(count)]
    links._links = {BrokerId(each + 1): peer for each, peer in enumerate(peers)}  # type: ignore[misc]
    return links, peers


def test_one_message_to_several_is_one_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[msgspec.Struct] = []
    original = cluster_links.message_frame

    def counted(*arguments: Any) -> Any:
        made.append(arguments[-1])
        return original(*arguments)

    monkeypatch.setattr(cluster_links, "message_frame", counted)
    links, (one, other) = _links(2)
    copy = Copied(3, b"x" * 100)
    for to in (1, 2):
        links.send_message(BrokerId(to), LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, copy)
    assert made == [copy]
    assert one.sent == other.sent == [original(LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, copy)]
    commit = Commit(3, 1, 1, 0)
    links.send_message(BrokerId(1), LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, commit)
    links.send_message(BrokerId(7), LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, commit)
    assert made == [copy, commit]
    assert one.sent[1] == original(LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, commit)
    links.flush()
    links.send_message(BrokerId(1), LinkFrameKind.ACTIVE_ACTIVE, b"t" * 16, 5, commit)
    assert made == [copy, commit, commit], "nothing is held beyond a turn"


def test_a_high_watermark_update_waits_for_the_next_records_or_a_timer():
    kind, topic = LinkFrameKind.ACTIVE_STANDBY, b"t" * 16
    update, records = Records(1, 1, 5, 5, 0, 5, b""), Records(1, 1, 5, 5, 0, 6, b"batch")

    async def work():
        links, _ = _links(0)
        sent = asyncio.Queue()
        link = links._links[1] = ReplicationLink(
            hello=None, greeted=None, received=None, settled=None, ended=None
        )
        link.send = sent.put_nowait

        def send_all(*messages):
            for index, message in messages:
                links.send_message(1, kind, topic, index, message)
            return [sent.get_nowait() for _ in range(sent.qsize())]

        def frames(index, *messages):
            return [message_frame(kind, topic, index, each) for each in messages]

        assert send_all((0, update), (1, update), (0, records)) == frames(0, records)
        assert [await sent.get()] == frames(1, update)
        assert send_all((0, update), (0, Lead(2, 1))) == frames(0, update, Lead(2, 1))
        assert send_all((0, update)) == []
        links.send_control(1, LinkFrameKind.REQUEST, PeerRequest(1, 2, topic, 0, 0))
        assert send_all()[:-1] == frames(0, update)
        commit, next_round = Commit(1, 5, 5, 0, False), (Copied(1, b"x"), SyncClose(1, 2, 0, 5, 6))
        assert send_all((0, commit), *((0, each) for each in next_round)) == frames(0, *next_round)
        assert not link.deferred
        assert send_all((0, commit)) == []
        assert [await sent.get()] == frames(0, commit)

    asyncio.run(work())
