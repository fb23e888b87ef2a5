"""How the hosts of `orderwire up --hosts` found a deployment, replace a disk and find mistakes."""

import asyncio
import shutil
import socket
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from process_harness.exchanging_hosts import Hosts, logged, runner

from orderwire.base import LocalProtocolError
from orderwire.cli.main import main
from orderwire.net.addresses import split_address
from orderwire.net.identity import Identity
from orderwire.net.security.authority import Authority
from orderwire.server.host_exchange import EXCHANGE_OFFSET, REQUEST, HostExchange
from orderwire.server.host_list import find_own_host
from orderwire.server.host_record import read_host_record

pytestmark = pytest.mark.network

FIXTURE = Path(__file__).parents[2] / "compat/hosts-1.json"


@pytest.fixture
def run(tmp_path, monkeypatch):
    return runner(tmp_path, monkeypatch)


def test_the_first_start_needs_all_hosts_and_later_ones_a_majority(run, caplog):
    async def scenario(hosts):
        early = [await hosts.start(0, "a"), await hosts.start(1, "b")]
        await logged(caplog, "a new deployment needs all of them")
        assert not hosts.record("a").deployment
        await asyncio.gather(*early, await hosts.start(2, "c"))
        assert len({(hosts.record(d).deployment, hosts.record(d).secrets) for d in "abc"}) == 1
        assert all(map(hosts.may_vote_empty, "abc"))
        assert (hosts.folder / "a/hosts.json").stat().st_mode & 0o777 == 0o600
        await hosts.stop(0, 1, 2)
        shutil.rmtree(hosts.folder / "b/ensemble")
        await asyncio.gather(await hosts.start(1, "b"), await hosts.start(2, "c"))
        assert not hosts.may_vote_empty("b")

    run(scenario)


@pytest.mark.parametrize("index", [0, 2])
def test_an_empty_disk_does_not_vote_and_the_old_one_cannot_return(run, index):
    async def scenario(hosts):
        await hosts.found()
        await (await hosts.start(index, "new"))
        assert hosts.record("new").secrets == hosts.record("b").secrets
        assert not hosts.may_vote_empty("new")
        await hosts.stop(0, 1, 2)
        await hosts.start(1, "b")
        with pytest.raises(LocalProtocolError, match="is outdated"):
            await (await hosts.start(index, "abc"[index]))
        await (await hosts.start(index, "new"))

    run(scenario)


def test_two_empty_disks_neither_found_a_deployment_nor_displace_the_old_ones(run, caplog):
    async def scenario(hosts):
        await hosts.found()
        await hosts.stop(0, 1)
        waiting = [await hosts.start(0, "x"), await hosts.start(1, "y")]
        for disk in "xy":
            await logged(caplog, f"{disk} is empty; waiting for 2 hosts that have data")
        assert not any(each.done() for each in waiting)
        await (await hosts.start(0, "a"))
        await waiting[1]
        assert not hosts.may_vote_empty("y")

    run(scenario)


def test_a_host_with_a_mistake_exits_and_the_others_continue(run):
    async def scenario(hosts):
        await hosts.found("xyz")
        await hosts.stop(0, 1, 2)
        await hosts.found()
        foreign = Authority.create(hosts.folder / "foreign")
        restricted = Identity("sensor", publish=("plant/**",))
        mistakes = [
            ("runs with --hosts", "new", {"hosts": (*hosts.hosts, hosts.spare)}),
            ("--tls-ca rejects", "new", {"credentials": hosts.issue("server", foreign)}),
            ("does not name", "new", {"credentials": hosts.issue("far", hosts=["192.0.2.1"])}),
            ("restricts", "new", {"credentials": hosts.issue("sensor", identity=restricted)}),
            ("belongs to deployment", "z", {}),
            ("is the directory of", "y", {}),
            ("pass that list", "c", {"hosts": (*hosts.hosts, hosts.spare)}),
        ]
        for message, disk, options in mistakes:
            with pytest.raises(LocalProtocolError, match=message):
                await (await hosts.start(2, disk, **options))
        await (await hosts.start(2, "c"))

    run(scenario)


def test_a_host_without_tls_is_advised_to_use_it(run, caplog):
    async def scenario(hosts):
        await hosts.found()
        await hosts.start(2, "new", credentials=None)
        await logged(caplog, "it closed the connection; give every host --tls-cert")
        await logged(caplog, "failed at TLS")

    run(scenario)


def test_only_a_hosts_certificate_obtains_the_secrets(run):
    async def scenario(hosts):
        async def secrets(credentials):
            name, port = split_address(hosts.hosts[0])
            where = name, port + EXCHANGE_OFFSET
            reader, writer = await asyncio.open_connection(*where, ssl=credentials.client)
            writer.write(REQUEST)
            record = msgspec.json.decode(await reader.readline())
            writer.transport.abort()
            return record["secrets"]

        await hosts.found()
        assert await secrets(hosts.server)
        assert await secrets(hosts.issue("member")) is None  # names loopback, as all do
        assert await secrets(hosts.issue("app", hosts=["192.0.2.1"])) is None
        assert await secrets(hosts.issue("s", identity=Identity("s", publish=("a",)))) is None

    run(scenario)


def test_hosts_on_loopback_can_each_have_their_own_certificate(run):
    async def scenario(hosts):
        joining = [
            await hosts.start(index, name, credentials=hosts.issue(name))
            for index, name in enumerate("abc")
        ]
        await asyncio.gather(*joining)
        assert len({hosts.record(name).secrets for name in "abc"} - {None}) == 1

    run(scenario)


def test_a_host_that_stops_during_a_request_logs_no_error(tmp_path, caplog):
    hosts = Hosts(tmp_path, tls=False).hosts
    name, port = split_address(hosts[0])

    async def stop_while_connected(peer):
        server = await HostExchange(tmp_path, hosts, hosts[0], None).listen(name)
        peer.connect((name, port + EXCHANGE_OFFSET))
        peer.sendall(REQUEST)
        assert await asyncio.to_thread(peer.recv, 1) == b"{"
        server.close()

    with socket.socket() as peer:
        asyncio.run(stop_while_connected(peer))
    assert caplog.text == ""


def test_the_list_has_one_spelling():
    found = asyncio.run(find_own_host("127.0.0.2, 127.0.0.1:80,[0::0:1]", "127.0.0.1:80", 80))
    assert found == (("127.0.0.1:80", "127.0.0.2:80", "[::1]:80"), "127.0.0.1:80")


LOCAL = "--hosts=127.0.0.1:9092,127.0.0.1:9192,127.0.0.1:9292"
FIRST = "--listen=127.0.0.1:9092"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--hosts=127.0.0.1,127.0.0.2"], "expected 3 to 9 different hosts"),
        (["--hosts=127.0.0.1,127.0.0.2,127.0.0.1:9092"], "expected 3 to 9 different hosts"),
        (["--hosts=127.0.0.1,,127.0.0.2"], "is no host name or address"),
        (["--hosts=0.0.0.0,127.0.0.1,127.0.0.2"], "cannot connect to 0.0.0.0"),
        ([LOCAL, "--listen=127.0.0.1:9392"], "list this host's address"),
        (["--change-hosts"], "needs --hosts"),
        (["--hosts=localhost,192.0.2.2,192.0.2.3"], "other hosts cannot reach"),
        ([LOCAL], "choose one with --listen"),
        ([LOCAL, FIRST, "--replicas=2"], "counts the brokers of all 3 hosts"),
        ([LOCAL, FIRST, "--data=single"], "leave out --hosts"),
        ([LOCAL, FIRST, "--data=newer"], "from a newer release"),
        ([LOCAL, FIRST, "--data=stored"], "with --hosts 10.0.0.1:9092,10.0.0.2:9092,10.0.0.3:9092"),
        (["--data=stored"], "pass --hosts 10.0.0.1:9092,10.0.0.2:9092,10.0.0.3:9092"),
    ],
)
def test_a_wrong_option_is_explained(options, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("single/broker-0", "stored", "newer"):
        Path(folder).mkdir(parents=True)
    shutil.copy(FIXTURE, "stored/hosts.json")
    Path("newer/hosts.json").write_text(FIXTURE.read_text().replace('"version":1', '"version":4'))
    result = CliRunner().invoke(main, ["up", *options])
    assert (result.exit_code, message in result.stderr) == (2, True), result.output


def test_version_1_of_the_record_is_read_and_written(tmp_path):
    shutil.copy(FIXTURE, tmp_path / "hosts.json")
    record = read_host_record(tmp_path)
    assert (record.index, record.brokers, record.is_replaced) == (1, 6, False)
    record.save(tmp_path)
    assert (tmp_path / "hosts.json").read_bytes() == FIXTURE.read_bytes().strip()
