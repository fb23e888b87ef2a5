"""The wait for brokers to connect, which all launchers share."""

import asyncio
from types import SimpleNamespace

from click.testing import CliRunner

from orderwire.cli.main import main
from orderwire.server import local_cluster


def waited(monkeypatch, replies, **options):
    """Broker N gives `replies[N]` in order. The wait times out when one has no more."""

    async def ask_status(address, tls):
        if not (left := replies[int(address)]):
            timeout.reschedule(0)
            await asyncio.Event().wait()
        if isinstance(reply := left.pop(0), OSError):
            raise reply
        return {"connected": reply}

    async def wait():
        brokers = [SimpleNamespace(internal=str(index)) for index in range(len(replies))]
        return await local_cluster.await_peers(brokers, [None] * len(brokers), **options)

    timeout = asyncio.Timeout(None)
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: timeout)
    monkeypatch.setattr(local_cluster, "ask_status", ask_status)
    monkeypatch.setattr(local_cluster, "_POLL_S", 0)
    return asyncio.run(wait())


def test_it_retries_until_each_broker_is_connected_to_all_others(monkeypatch):
    replies = [[TimeoutError(), ConnectionError(), [], [1]], [[7], [0]]]
    assert waited(monkeypatch, replies) is None
    assert replies == [[], []]


def test_it_names_the_broker_that_lacks_a_peer(monkeypatch):
    assert waited(monkeypatch, [[[1, 2]], [[0, 2]], [[0]]]) == (2, [0])
    assert waited(monkeypatch, [[[1, 2]], [[0, 2]], [[0]]], suffice=bool) is None


def test_a_restarting_broker_is_awaited_until_the_timeout():
    waiting = local_cluster.await_peers([SimpleNamespace(internal="")], [None], seconds=0)
    assert asyncio.run(waiting) == (0, [])


def test_both_commands_have_one_replica_limit():
    for command in ["up"], ["cluster", "up"]:
        assert "1<=x<=128" in CliRunner().invoke(main, [*command, "--replicas=129"]).stderr
