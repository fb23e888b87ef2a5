"""Certificates that expire, are renewed or are revoked while their holders run."""

import asyncio
import logging
import re
import shutil
import socket
import ssl
import urllib.error
from contextlib import asynccontextmanager, suppress

import pytest
import released
from broker_harness.cluster_fake import crude_cluster
from click.testing import CliRunner
from discovered import in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S, Poller
from protocol_harness.discovery_net import RecordingPeer

from orderwire import Credentials, Fifo, LocalProtocolError, Participant, SelectiveTotal, Topic
from orderwire.cli.main import main
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.net import renewal
from orderwire.net.addresses import join_address, split_address
from orderwire.net.identity import Identity
from orderwire.net.security.authority import Authority
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperRefused
from orderwire.net.zookeeper.server import ManagedZookeeper, ZookeeperServerSettings, ZookeeperTls

pytestmark = pytest.mark.network

TOPIC = Topic("plans", order=Fifo())
SECOND = 1 / 86_400


@pytest.fixture
def ca(tmp_path, monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_S", 0.05)
    return Authority.create(tmp_path / "keys")


def load(ca, name):
    cert, key = (ca.ca.with_name(name + suffix) for suffix in (".pem", ".key"))
    return Credentials.load(cert=cert, key=key, ca=ca.ca)


def member(ca, name, **options):
    """Credentials whose CA file is in a folder of its own, as on another host."""
    cert, key = ca.issue(name, **options)
    (ca.ca.parent / name).mkdir()
    return Credentials.load(cert=cert, key=key, ca=shutil.copy(ca.ca, ca.ca.parent / name))


def certs(ca, *arguments):
    return CliRunner().invoke(main, ["certs", str(ca.ca.parent), *arguments])


def revoke(ca, name, *, at):
    assert certs(ca, name, "--revoke").exit_code == 0
    shutil.copy(ca.crl, at.files[2].parent)


@asynccontextmanager
async def pair(ana, ben):
    members = free_members("ana", "ben")
    async with (
        Participant("ana", members=members, credentials=ana) as first,
        Participant("ben", members=members, credentials=ben) as second,
    ):
        await until(lambda: first.connected and second.connected)
        yield first, second


async def exchange(sender, receiver, topic=TOPIC):
    reader, writer = receiver.reader(topic), sender.writer(topic)
    await writer.wait_matched(1, DEADLINE_S)
    writer.write(b"plan")
    assert (await reader.read(DEADLINE_S)).data == b"plan"
    return writer, reader


def handshake(address, context):
    """Return the server's certificate, and whether it offers to resume the session."""
    with socket.create_connection(split_address(address), DEADLINE_S) as plain:
        tls = context.wrap_socket(plain)
    with tls:
        certificate = tls.getpeercert(binary_form=True)
        tls.settimeout(0.2)  # expires
        with suppress(OSError):
            tls.recv(1)  # tickets follow the handshake
        return certificate, tls.session.has_ticket


def serves(address, cert, context):
    return handshake(address, context)[0] == ssl.PEM_cert_to_DER_cert(cert.read_text())


wait = Poller(interval_s=0.05).blocking


@pytest.mark.parametrize("revoked", ["ana", "ben"])  # the lower name connects to the higher
@in_a_loop
async def test_a_revoked_member_is_cut_off_until_it_is_renewed(ca, caplog, revoked):
    held = {name: member(ca, name) for name in ("ana", "ben")}
    async with pair(**held) as both:
        eve, other = both if revoked == "ana" else both[::-1]
        await exchange(eve, other)
        revoke(ca, revoked, at=held[other.name])
        await until(lambda: "is not trusted (certificate revoked)" in caplog.text)
        assert f"the certificate of {revoked!r} is revoked in" in caplog.text
        assert other.connected == ()
        assert other._endpoint.connections.keys.keyring.sessions == {}
        assert certs(ca, revoked, "--renew").exit_code == 0
        await until(lambda: other.connected and eve.connected)
        await exchange(eve, other, Topic("later", order=Fifo()))


@pytest.mark.serial
@in_a_loop
async def test_a_connection_ends_with_its_certificate_and_returns_with_the_renewed_one(ca, caplog):
    ben = member(ca, "ben")
    async with pair(member(ca, "ana", days=4 * SECOND), ben) as (ana, ben):
        assert "ana.pem expires on" in caplog.text
        await until(lambda: "certificate has expired" in caplog.text)
        assert "the certificate of 'ana' expired on" in caplog.text
        assert ben.connected == ()
        ca.renew("ana")
        await exchange(ana, ben)


@in_a_loop
async def test_datagram_keys_do_not_outlive_their_connection(ca, monkeypatch):
    monkeypatch.setattr("orderwire.messaging.transport.connections.KEYS_LINGER_S", 0.05)
    async with pair(member(ca, "ana"), member(ca, "ben")) as (ana, ben):
        await ana._endpoint.connections.close()  # it could still send datagrams
        await until(lambda: not ben._endpoint.connections.keys.keyring.sessions)


@pytest.mark.parametrize("revoked", ["client", "server"])
@in_a_loop
async def test_discovery_ends_a_revoked_connection(ca, caplog, revoked):
    held = {name: member(ca, name) for name in ("client", "server")}
    client, server = [await RecordingPeer.open(credentials=own) for own in held.values()]
    try:
        client.post(server, b"before")
        await until(server.messages)
        assert not (await asyncio.to_thread(handshake, server.address, held["client"].client))[1]
        revoke(ca, revoked, at=held["server" if revoked == "client" else "client"])
        await until(lambda: f"the certificate of {revoked!r} is revoked" in caplog.text)
        await until(lambda: client.post(server, b"after") or "certificate revoked" in caplog.text)
        assert server.messages() == [b"before"]
    finally:
        await client.transport.close()
        await server.transport.close()


@in_a_loop
async def test_a_relay_ends_a_revoked_connection(ca, caplog):
    own = member(ca, "relay")
    relay = await ChannelRelay.open(("127.0.0.1", 0), RelaySettings(), credentials=own)
    topic = Topic("plans", order=SelectiveTotal(relay=join_address(*relay.address)))
    try:
        async with pair(member(ca, "ana"), member(ca, "ben")) as (ana, ben):
            await exchange(ana, ben, topic)
            revoke(ca, "ana", at=own)
            await until(lambda: "is not trusted (certificate revoked)" in caplog.text)
            assert "the certificate of 'ana' is revoked" in caplog.text
            await asyncio.gather(ana.close(linger_s=0), ben.close(linger_s=0))
    finally:
        await relay.close()


@in_a_loop
async def test_replication_ends_revoked_connections(ca, caplog, tmp_path):
    own = member(ca, "broker")
    async with crude_cluster(tmp_path, tls=own) as servers:
        await until(lambda: all(server.host.links.reached for server in servers))
        revoke(ca, "broker", at=own)
        await until(lambda: "the certificate of 'broker' is revoked" in caplog.text)
        await until(lambda: not any(server.host.links.reached for server in servers))


@pytest.mark.parametrize("server", ["broker", "web"])
def test_a_server_reports_an_expired_certificate_and_loads_its_renewal(ca, server, capfd):
    cert, key = ca.issue("server", days=-0.5)
    options = (f"--tls-cert={cert}", f"--tls-key={key}", f"--data={ca.ca.parent / 'data'}")
    if server == "web":
        options = (f"--https-cert={cert}", f"--https-key={key}")
    client = ssl.create_default_context(cafile=ca.ca)
    client.check_hostname = False
    with released.serving(server, "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options) as lines:
        address, http = lines[0]["listen"], f"http://{lines[0]['http']}"

        def remaining_days():
            metrics = released.get(f"{http}/metrics").decode()
            return float(re.search(r'remaining_seconds{file=".*"} (.*)', metrics)[1]) * SECOND

        assert f"{cert} expired on" in capfd.readouterr().err
        with pytest.raises(urllib.error.HTTPError) as unready:
            released.get(f"{http}/readyz")
        with unready.value as response:
            assert b"server.pem expired on" in response.read()
        assert remaining_days() == pytest.approx(-0.5, abs=0.01)
        assert certs(ca, "server", "--renew", "--days=90").exit_code == 0
        wait(lambda: remaining_days() > 89)
        assert released.get(f"{http}/readyz") == b"ok\n"
        assert serves(address, cert, client)
        assert not handshake(address, client)[1]


@in_a_loop
async def test_a_participant_exports_the_time_left(ca):
    own = member(ca, "ana", days=10)
    async with Participant(
        "ana", members=free_members("ana"), credentials=own, http="127.0.0.1:0"
    ) as ana:
        metrics = (await asyncio.to_thread(released.get, f"http://{ana.http}/metrics")).decode()
    days = re.findall(r'remaining_seconds{file=".*/(.*)"} (.*)', metrics)
    assert {file: round(float(s) * SECOND) for file, s in days} == {"ana.pem": 10, "ca.pem": 3_650}


@in_a_loop
async def test_a_zookeeper_client_reports_its_expiring_certificate(ca, caplog):
    cert, key = ca.issue("client", days=3)
    client = ZookeeperClient("127.0.0.1:1", access=ZookeeperAccess(ca=ca.ca, cert=cert, key=key))
    assert f"{cert} expires on" in caplog.text
    assert cert in [files.cert for files in renewal.loaded()]
    await client.close()


def test_zookeeper_serves_a_renewed_certificate(ca):
    (cert, key), client = ca.issue("server"), member(ca, "client").client
    tls = ZookeeperTls(cert=cert, key=key, ca=ca.ca)
    server = ManagedZookeeper(None, ZookeeperServerSettings(tls=tls))
    server.start()
    try:
        ca.renew("server")
        wait(lambda: serves(server.address, cert, client))
    finally:
        server.stop()


@in_a_loop
async def test_zookeeper_keeps_clients_apart_and_ends_a_revoked_one(ca):
    def client(name, **access):
        cert, key = ca.issue(name)
        access = ZookeeperAccess(ca=ca.ca, cert=cert, key=key, **access)
        return ZookeeperClient(server.address, access=access)

    async def has_left():
        return not await ana.exists("/eve")

    cert, key = ca.issue("server")
    tls = ZookeeperTls(cert=cert, key=key, ca=ca.ca)
    server = ManagedZookeeper(None, ZookeeperServerSettings(tls=tls, session_ms_max=2_000))
    async with server, client("ana", digest="ana:secret") as ana, client("eve") as eve:
        await ana.create("/private", b"")  # its ACL also names the creator's certificate
        with pytest.raises(ZookeeperRefused):
            await eve.children("/private")
        await eve.create("/eve", b"", ephemeral=True)
        ca.revoke("eve")
        await until(has_left)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("key", "cannot load TLS files"),
        ("expired", "ana.pem expired on"),
        ("permissions", "takes a restart"),
        ("list", "cannot load the revocation list"),
        ("certificate in list", "and nothing else"),
        ("foreign list", "is from another CA"),
        ("deleted", None),
    ],
)
def test_bad_files_leave_the_loaded_ones_in_use(ca, tmp_path, caplog, monkeypatch, fault, message):
    monkeypatch.setattr(renewal, "CHECK_S", 0)
    cert, key = ca.issue("ana")
    files, other = load(ca, "ana").server.files, Authority.create(tmp_path / "other")
    before = files.contents
    if fault == "key":
        shutil.copy(ca.issue("ben")[1], key)
    elif fault == "expired":
        ca.renew("ana", days=-0.5)
    elif fault in ("permissions", "deleted"):
        cert.unlink()
        key.unlink()
        if fault == "permissions":
            ca.issue("ana", identity=Identity("ana", (), ()))
    else:
        other.issue("eve")
        other.revoke("eve")
        extra = other.ca.read_bytes() * (fault == "certificate in list")
        ca.crl.write_bytes(b"" if fault == "list" else other.crl.read_bytes() + extra)
    for _ in range(2):
        files.refresh()
    assert (files.contents, files.server.renewed, files.revoked) == (before, None, frozenset())
    errors = [each.message for each in caplog.records if each.levelno >= logging.WARNING]
    assert [message in error for error in errors] == ([] if message is None else [True])


def test_revoking_a_name_covers_its_earlier_and_moved_certificates(ca, tmp_path):
    assert certs(ca, "ana", "ben", "--publish=a/*").exit_code == 0
    kept = [shutil.copy(ca.ca.with_name(f"ana.{end}"), tmp_path) for end in ("pem", "key")]
    assert certs(ca, "ana", "--renew").exit_code == 0
    assert load(ca, "ana").identity == Identity("ana", ("a/*",), ())
    ca.ca.with_name("ana.pem").unlink()
    for arguments, message in (
        (("ana", "zoe", "--revoke"), "knows no certificate of 'zoe'"),
        (("ana", "--renew", "--publish=b"), "cannot change permissions"),
    ):
        result = certs(ca, *arguments)
        assert (result.exit_code, message in result.output, ca.crl.exists()) == (2, True, False)
    assert "revoked 2 certificate(s) of ana" in certs(ca, "ana", "--revoke").output
    assert certs(ca, "ben", "--revoke", "--renew").exit_code == 0
    assert len(load(ca, "ben").server.files.revoked) == 3
    with pytest.raises(LocalProtocolError, match=r"ana\.pem is revoked in .*ca\.crl"):
        Credentials.load(cert=kept[0], key=kept[1], ca=ca.ca)


@in_a_loop
async def test_total_order_continues_when_replaced_certificates_expire(ca, caplog):
    held = {name: member(ca, name, days=6 * SECOND) for name in ("relay", "ana", "ben")}
    relay = await ChannelRelay.open(("127.0.0.1", 0), RelaySettings(), credentials=held["relay"])
    topic = Topic("plans", order=SelectiveTotal(relay=join_address(*relay.address)))
    try:
        async with pair(held["ana"], held["ben"]) as (ana, ben):
            writer, reader = await exchange(ana, ben, topic)
            for name in held:
                ca.renew(name)
            number, left = 0, 20
            while left:
                writer.write(b"%d" % number)
                assert (await reader.read(DEADLINE_S)).data == b"%d" % number
                number, left = number + 1, left - ("expired on" in caplog.text)
                await asyncio.sleep(0.01)
    finally:
        await relay.close()
