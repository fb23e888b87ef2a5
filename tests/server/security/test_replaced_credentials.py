"""No bad TLS file replaces a working one, and valid changes of the CA are applied."""

import asyncio
import logging
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID
from discovered import in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire import Credentials, Fifo, LocalProtocolError, Participant, Topic
from orderwire.net import renewal
from orderwire.net.addresses import split_address
from orderwire.net.renewal import TlsFiles
from orderwire.net.tls import require_valid, why_invalid
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import ManagedZookeeper, ZookeeperServerSettings, ZookeeperTls

pytestmark = pytest.mark.network

CURRENT, PAST, FUTURE = (-24, 2_400), (-24, -1), (240, 2_400)
"""Validity periods, in hours from now. A test can run hours after its files were made."""


def period(hours):
    return [datetime.now(UTC) + timedelta(hours=each) for each in hours]


class Holder(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self):
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self):
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def crl(self, *revoked, valid=CURRENT, critical=None):
        start, end = period(valid)
        serials = [each.certificate.serial_number for each in revoked]
        entries = [x509.RevokedCertificateBuilder(each, start).build() for each in serials]
        name = self.certificate.subject
        builder = x509.CertificateRevocationListBuilder(name, start, end, [], entries)
        if critical is not None:
            builder = builder.add_extension(critical, critical=True)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM)


def issue(name, by=None, *, valid=CURRENT, is_ca=None, key=None, usage=None):
    """Return a certificate without an Orderwire identity. Without `by`, it is a root CA."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject, (start, end) = x509.Name.from_rfc4514_string(f"CN={name}"), period(valid)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(by.certificate.subject if by else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(by is None if is_ca is None else is_ca, None), True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), False)
    )
    if usage is not None:
        builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), False)
    return Holder(builder.sign(by.key if by else key, hashes.SHA256()), key)


ROOT, SECOND_ROOT, FOREIGN = issue("root"), issue("second"), issue("foreign")
ANA, BEN, CEM, EVE = (
    issue(name, by)
    for name, by in (("ana", ROOT), ("ben", ROOT), ("cem", SECOND_ROOT), ("eve", ROOT))
)
BUNDLE = ROOT.pem + SECOND_ROOT.pem
OWN_LIST, SECOND_LIST = ROOT.crl(EVE), SECOND_ROOT.crl()
LISTS = OWN_LIST + SECOND_LIST
OLD_INTERMEDIATE = issue("intermediate", ROOT, is_ca=True, valid=PAST)
UNKNOWN_EXTENSION = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")


def own(holder, *chain):
    return {"own.pem": b"".join(each.pem for each in (holder, *chain)), "own.key": holder.key_pem}


def redated(holder, valid):
    return issue(holder.certificate.subject.rfc4514_string()[3:], key=holder.key, valid=valid)


BAD_LISTS = {
    "list with a wrong signature": (issue("root").crl(BEN) + SECOND_LIST, "was not signed by"),
    "list not yet valid": (ROOT.crl(BEN, valid=FUTURE) + SECOND_LIST, "is not valid before"),
    "list expired": (ROOT.crl(BEN, valid=PAST) + SECOND_LIST, "expired on"),
    "list truncated": (LISTS[:-60], "expected complete CRLs"),
    "list empty": (b"", "expected complete CRLs"),
    "list of another CA": (FOREIGN.crl(), "is from another CA"),
    "list that OpenSSL rejects": (ROOT.crl(critical=UNKNOWN_EXTENSION) + SECOND_LIST, "critical"),
    "second list with a wrong signature": (OWN_LIST + issue("second").crl(CEM), "was not signed"),
    "second list not yet valid": (OWN_LIST + SECOND_ROOT.crl(valid=FUTURE), "is not valid before"),
    "second list expired": (OWN_LIST + SECOND_ROOT.crl(valid=PAST), "CN=second in"),
    "second list missing": (OWN_LIST, "no longer holds a list from CN=second"),
}
BAD_CAS = {
    "CA expired": (redated(ROOT, PAST).pem + SECOND_ROOT.pem, "expired on"),
    "CA not yet valid": (redated(ROOT, FUTURE).pem + SECOND_ROOT.pem, "is not valid before"),
    "CA of others": (SECOND_ROOT.pem, "was not issued by the CA"),
    "CA with another key": (issue("root").pem + SECOND_ROOT.pem, "was not issued by the CA"),
    "CA truncated": (BUNDLE[:-60], "cannot load"),
    "CA empty": (b"", "cannot load"),
}
BAD_CERTIFICATES = {
    "certificate expired": (own(issue("ana", ROOT, valid=PAST)), "expired on"),
    "certificate not yet valid": (own(issue("ana", ROOT, valid=FUTURE)), "is not valid before"),
    "certificate truncated": ({"own.pem": ANA.pem[:-60]}, "cannot load"),
    "intermediate expired": (own(issue("ana", OLD_INTERMEDIATE), OLD_INTERMEDIATE), "expired on"),
    "key of another certificate": ({"own.key": BEN.key_pem}, "cannot load"),
    "key empty": ({"own.key": b""}, "cannot load"),
}
BAD_FOR_CLIENTS = {
    **{name: ({"ca.pem": data}, message) for name, (data, message) in BAD_CAS.items()},
    **BAD_CERTIFICATES,
    "certificate of another CA": (own(issue("ana", FOREIGN)), "was not issued by the CA"),
}
BAD = {
    **{name: ({"ca.crl": data}, message) for name, (data, message) in BAD_LISTS.items()},
    **BAD_FOR_CLIENTS,
    "certificate revoked": (own(EVE), "is revoked in"),
    "certificate for clients only": (
        own(issue("ana", ROOT, usage=ExtendedKeyUsageOID.CLIENT_AUTH)),
        "certificate purpose",
    ),
    "CA that may not sign": (
        {"ca.pem": issue("root", key=ROOT.key, is_ca=False).pem + SECOND_ROOT.pem},
        "fails verification",
    ),
}
OUTSIDE_PERIOD = "expired on", "is not valid before"
VALID_AT_STARTUP = {
    "second list missing",
    "certificate for clients only",
    # Peers may pin a certificate that has no Orderwire name.
    *("CA of others", "CA with another key", "certificate of another CA"),
}


@pytest.fixture(autouse=True)
def _check_every_time(monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_S", 1e-9)


def write(folder, files):
    folder.mkdir(exist_ok=True)
    for name, data in files.items():
        (folder / "new").write_bytes(data)
        (folder / "new").replace(folder / name)


def install(folder, *chain, ca=BUNDLE, crl=LISTS):
    write(folder, {**own(*chain), "ca.pem": ca} | ({"ca.crl": crl} if crl else {}))
    return {"cert": folder / "own.pem", "key": folder / "own.key", "ca": folder / "ca.pem"}


def lists_for(fault):
    """The intermediate CA has no list, which would be a second fault."""
    return None if fault == "intermediate expired" else LISTS


def handshake(server, client):
    """Connect two contexts over sockets, and return the certificate that the server presented."""
    near, far = socket.socketpair()

    def serve():
        with server.wrap_socket(far, server_side=True) as tls:
            tls.sendall(b"!")

    with ThreadPoolExecutor(1) as pool, near, far:
        served = pool.submit(serve)
        with client.wrap_socket(near, server_hostname="localhost") as tls:
            served.result(DEADLINE_S)
            assert tls.recv(1) == b"!"
            return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True))


def assert_connects(files, holder, *peers):
    for peer in peers:
        assert handshake(files.server, peer.client) == holder.certificate
        handshake(peer.server, files.client)


def assert_reported(files, caplog, changed, message):
    (problem,) = files.problems()
    assert message in problem
    assert any(str(files.cert.with_name(name)) in problem for name in changed)
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == [problem]


@pytest.mark.parametrize("fault", BAD)
def test_a_bad_file_does_not_replace_a_working_one(tmp_path, caplog, fault):
    files = TlsFiles(**install(tmp_path, ANA))
    peers = [TlsFiles(**install(tmp_path / str(n), each)) for n, each in enumerate((BEN, CEM))]
    revoked = files.revoked
    write(tmp_path, BAD[fault][0])
    assert_connects(files, ANA, *peers)
    assert_reported(files, caplog, *BAD[fault])
    assert files.revoked == revoked
    install(tmp_path, renewed := issue("ana", ROOT))
    assert_connects(files, renewed, *peers)
    assert files.problems() == []


@pytest.mark.parametrize("fault", [each for each in BAD if each not in VALID_AT_STARTUP])
def test_a_bad_file_is_an_error_at_startup(tmp_path, fault):
    paths, (changed, message) = install(tmp_path, ANA, crl=lists_for(fault)), BAD[fault]
    write(tmp_path, changed)
    with pytest.raises(LocalProtocolError, match=message) as error:
        require_valid(Credentials.load(**paths))
    assert any(str(tmp_path / name) in str(error.value) for name in changed)


@pytest.mark.parametrize("fault", [each for each in BAD if BAD[each][1] in OUTSIDE_PERIOD])
def test_files_outside_their_period_are_loaded_and_used_once_renewed(tmp_path, fault):
    paths = install(tmp_path, ANA, crl=lists_for(fault))
    peer = TlsFiles(**install(tmp_path / "ben", BEN))
    write(tmp_path, BAD[fault][0])
    credentials = Credentials.load(**paths)
    assert BAD[fault][1] in why_invalid(credentials)
    assert credentials.server.files.problems() == [why_invalid(credentials)]
    install(tmp_path, renewed := issue("ana", ROOT))
    assert (why_invalid(credentials), credentials.server.files.problems()) == ("", [])
    assert_connects(credentials, renewed, peer)


def test_files_that_start_in_the_future_are_used_once_the_clock_reaches_them(tmp_path):
    early = issue("ana", ROOT, valid=(2 / 3_600, FUTURE[1]))
    credentials = Credentials.load(**install(tmp_path, early))
    Poller().blocking(lambda: not why_invalid(credentials))
    assert_connects(credentials, early, TlsFiles(**install(tmp_path / "ben", BEN)))


def test_pinned_and_client_only_certificates_are_loaded_and_renewed(tmp_path):
    def client_only():
        return issue("ana", ROOT, usage=ExtendedKeyUsageOID.CLIENT_AUTH)

    for name, make in (("pinned", lambda: issue("ana")), ("client", client_only)):
        files = TlsFiles(**install(tmp_path / name, make(), crl=None))
        install(tmp_path / name, renewed := make(), crl=None)
        peer = TlsFiles(**install(tmp_path / "ben", BEN, ca=BUNDLE + renewed.pem, crl=None))
        handshake(peer.server, files.client)
        assert files.contents.serial[1] == renewed.certificate.serial_number


@pytest.mark.parametrize("fault", BAD_CERTIFICATES)
def test_a_listener_without_a_ca_keeps_its_working_certificate(tmp_path, caplog, fault):
    paths = install(tmp_path, ANA)
    files, client = TlsFiles(paths["cert"], paths["key"]), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.load_verify_locations(paths["ca"])
    write(tmp_path, BAD[fault][0])
    assert handshake(files.server, client) == ANA.certificate
    assert_reported(files, caplog, *BAD[fault])


def test_a_listener_that_starts_too_early_reports_it(tmp_path, caplog):
    paths = install(tmp_path, issue("ana", ROOT, valid=FUTURE))
    assert_reported(TlsFiles(paths["cert"], paths["key"]), caplog, ["own.pem"], "not valid before")


def test_removing_a_rejected_list_clears_the_problem(tmp_path):
    files = TlsFiles(**install(tmp_path, ANA, crl=None))
    write(tmp_path, {"ca.crl": b""})
    files.refresh()
    assert files.problems()
    files.crl.unlink()
    files.refresh()
    assert files.problems() == []


def test_a_list_is_loaded_once_it_becomes_valid(tmp_path):
    files, ben = TlsFiles(**install(tmp_path, ANA)), TlsFiles(**install(tmp_path / "ben", BEN))
    crl = ROOT.crl(BEN, valid=(1.5 / 3_600, 2_400))
    start = x509.load_pem_x509_crl(crl).last_update_utc
    write(tmp_path, {"ca.crl": crl + SECOND_LIST})
    while ben.contents.serial not in files.revoked:
        time.sleep(0.1)
        files.refresh()
    assert datetime.now(UTC) >= start
    while files.problems():  # the list may have become valid in the middle of the last check
        time.sleep(0.1)
        files.refresh()
    with pytest.raises(ssl.SSLError, match="certificate revoked"):
        handshake(files.server, ben.client)


@pytest.mark.parametrize("key", [b"", None], ids=["bad key", "deleted key"])
def test_only_a_valid_list_applies_while_the_key_is_unusable(tmp_path, key):
    files = TlsFiles(**install(tmp_path, ANA))
    files.key.unlink() if key is None else files.key.write_bytes(key)
    for signer, expected in ((issue("root"), [EVE]), (ROOT, [EVE, BEN])):
        write(tmp_path, {"ca.crl": signer.crl(EVE, BEN) + SECOND_LIST})
        files.refresh()
        serials = {number for _, number in files.revoked}
        assert serials == {each.certificate.serial_number for each in expected}


@pytest.mark.parametrize("with_lists", [False, True])
@pytest.mark.parametrize("new_ca", ["root", "intermediate", "trusted intermediate", "same key"])
def test_members_stay_connected_through_a_change_of_the_ca(tmp_path, caplog, new_ca, with_lists):
    root = redated(ROOT, CURRENT) if new_ca == "same key" else SECOND_ROOT
    issuer = issue("intermediate", root, is_ca=True) if "intermediate" in new_ca else root
    new_pem = root.pem + (issuer.pem if new_ca == "trusted intermediate" else b"")
    chain = [issuer] if new_ca == "intermediate" else []
    held = {"ana": [ANA], "ben": [BEN]}

    def update(name, ca, crl):
        return install(tmp_path / name, *held[name], ca=ca, crl=with_lists and crl)

    files = {name: TlsFiles(**update(name, ROOT.pem, OWN_LIST)) for name in held}
    both = ROOT.pem + new_pem, OWN_LIST + issuer.crl()
    for step, trust in enumerate([both, both, (new_pem, both[1]), (new_pem, issuer.crl())]):
        for name, other in (("ana", "ben"), ("ben", "ana")):
            if step == 1:
                held[name] = [issue(name, issuer), *chain]
            update(name, *trust)
            assert_connects(files[name], held[name][0], files[other])
    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []


def test_an_expired_ca_and_its_list_may_stay_beside_current_ones(tmp_path):
    files, ben = TlsFiles(**install(tmp_path, ANA)), TlsFiles(**install(tmp_path / "ben", BEN))
    ca = redated(SECOND_ROOT, PAST).pem + redated(ROOT, PAST).pem + ROOT.pem
    crl = OWN_LIST + SECOND_ROOT.crl(valid=PAST)
    install(tmp_path, renewed := issue("ana", ROOT), ca=ca, crl=crl)
    assert_connects(files, renewed, ben)
    assert files.problems() == []


@in_a_loop
async def test_participants_connect_after_a_bad_list_and_report_it(tmp_path, monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_S", 0.05)
    held = [
        Credentials.load(**install(tmp_path / str(n), each)) for n, each in enumerate((ANA, BEN))
    ]
    members, topic = free_members("ana", "ben"), Topic("plans", Fifo())
    async with Participant("ana", members=members, credentials=held[0], http="127.0.0.1:0") as ana:
        write(tmp_path / "0", BAD["list with a wrong signature"][0])
        await asyncio.sleep(renewal.CHECK_S)
        async with Participant("ben", members=members, credentials=held[1]) as ben:
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"plan")
            assert (await reader.read(DEADLINE_S)).data == b"plan"
        response, request = await asyncio.open_connection(*split_address(ana.http))
        request.write(b"GET /readyz HTTP/1.0\r\n\r\n")
        text = (await response.read()).decode()
        request.close()
        await request.wait_closed()
    assert " 503 " in text
    assert "ca.crl was not signed by" in text


@pytest.mark.parametrize("fault", BAD_FOR_CLIENTS)
@in_a_loop
async def test_a_zookeeper_client_connects_with_its_earlier_files(tmp_path, caplog, fault):
    server = TlsFiles(**install(tmp_path / "server", BEN)).server
    presented = []

    def accept(_reader, writer):
        presented.append(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
        writer.transport.abort()

    async with await asyncio.start_server(accept, "127.0.0.1", 0, ssl=server) as listener:
        access = ZookeeperAccess(**install(tmp_path, ANA))
        client = ZookeeperClient(f"localhost:{listener.sockets[0].getsockname()[1]}", access=access)
        write(tmp_path, BAD[fault][0])
        await client.open()
        try:
            await until(lambda: presented)
        finally:
            await client.close()
    assert presented[0] == ANA.certificate.public_bytes(Encoding.DER)
    (files,) = [each for each in renewal.loaded() if each.cert == access.cert]
    assert_reported(files, caplog, *BAD[fault])


def test_a_zookeeper_client_without_a_certificate_checks_its_ca_and_the_host_name(tmp_path, caplog):
    server = TlsFiles(**install(tmp_path / "server", CEM)).server
    write(tmp_path, {"ca.pem": ROOT.pem})
    server.verify_mode = ssl.CERT_NONE
    client = ZookeeperClient("localhost:1", access=ZookeeperAccess(ca=tmp_path / "ca.pem"))._tls
    assert (client.check_hostname, client.verify_mode) == (True, ssl.CERT_REQUIRED)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(server, client)
    for ca in (BUNDLE, redated(SECOND_ROOT, PAST).pem):
        write(tmp_path, {"ca.pem": ca})
        assert handshake(server, client) == CEM.certificate
    assert_reported(client.files, caplog, ["ca.pem"], "expired on")


def test_zookeeper_loads_only_accepted_ca_files(tmp_path):
    paths = install(tmp_path, ANA, ca=ROOT.pem, crl=None)
    ben, cem = (TlsFiles(**install(tmp_path / str(n), each)) for n, each in enumerate((BEN, CEM)))
    server = ManagedZookeeper(None, ZookeeperServerSettings(tls=ZookeeperTls(**paths)))

    def admits(peer):
        try:
            with (
                socket.create_connection(split_address(server.address), DEADLINE_S) as plain,
                peer.client.wrap_socket(plain) as tls,
            ):
                tls.sendall(b"conf")
                return bool(tls.recv(1))
        except OSError:
            return False

    server.start()
    try:
        write(tmp_path, {"ca.pem": SECOND_ROOT.pem})
        server.kill()
        server.start()
        assert (admits(ben), admits(cem)) == (True, False)
        write(tmp_path, {"ca.pem": BUNDLE})
        while not admits(cem):
            time.sleep(0.1)
        assert admits(ben)
    finally:
        server.stop()
