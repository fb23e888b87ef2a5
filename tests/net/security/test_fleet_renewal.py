"""`orderwire certs --renew` without names."""

import shutil
import ssl
import time

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from orderwire import Credentials
from orderwire.cli.main import main
from orderwire.net import renewal
from orderwire.net.identity import Identity
from orderwire.net.security import authority
from orderwire.net.security.authority import Authority

DAY_S = 86_400


def certs(folder, *arguments):
    return CliRunner().invoke(main, ["certs", str(folder), *arguments])


def read(path):
    return x509.load_pem_x509_certificate(path.read_bytes())


def load(folder, name):
    cert, key = folder / f"{name}.pem", folder / f"{name}.key"
    return Credentials.load(cert=cert, key=key, ca=folder / "ca.pem")


def days_left(credentials):
    return round((min(credentials.server.files.expiries.values()) - time.time()) / DAY_S)


def test_public_files_renew_running_members_whose_keys_have_left_the_ca(tmp_path, monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_S", 0)
    keys, robot = tmp_path / "keys", tmp_path / "robot"
    ca, identity = Authority.create(keys), Identity("r1", ("fleet/r1/**",), ())
    robot.mkdir()
    for path in ca.issue("r1", identity=identity, days=2):
        shutil.move(path, robot)
    shutil.copy(ca.ca, robot)
    ca.issue("server", hosts=["10.0.0.1"], days=-0.5)
    running, earlier = load(robot, "r1"), read(keys / "server.pem")
    unchanged = {path: path.read_bytes() for path in (*keys.glob("*.key"), ca.ca)}

    result = certs(keys, "--renew")
    assert (result.exit_code, f"renewed {keys / 'r1.pem'}" in result.output) == (0, True)
    assert {path: path.read_bytes() for path in (*keys.glob("*.key"), ca.ca)} == unchanged
    shutil.copy(keys / "r1.pem", robot)
    running.server.files.refresh()
    assert (days_left(running), running.server.files.problems()) == (365, [])
    assert (load(robot, "r1").identity, days_left(load(keys, "server"))) == (identity, 365)
    assert list(read(keys / "server.pem").extensions) == list(earlier.extensions)
    assert read(keys / "server.pem").not_valid_before_utc == earlier.not_valid_before_utc
    assert ca.revoke("r1") == 2


def test_revoked_and_foreign_certificates_are_not_renewed(tmp_path):
    ca, other = Authority.create(tmp_path / "keys"), Authority.create(tmp_path / "other")
    stolen, _ = ca.issue("eve")
    ca.issue("ana")
    ca.revoke("eve")
    ca.revoke("ana")
    current, _ = ca.renew("ana")
    shutil.copy(other.issue("zoe")[0], ca.ca.parent)
    (ca.ca.parent / "notes.pem").write_text("not a certificate")
    before = stolen.read_bytes()
    renewed, revoked = ca.renew_all()
    assert (list(renewed), revoked, stolen.read_bytes()) == ([current], ["eve"], before)
    assert load(ca.ca.parent, "ana").server.files.problems() == []


def test_the_ca_is_extended_so_that_old_and_new_files_work_together(tmp_path, monkeypatch):
    keys, old = tmp_path / "keys", tmp_path / "old"
    with monkeypatch.context() as patch:
        patch.setattr(authority, "CA_DAYS", 20)
        ca = Authority.create(keys)
    for name in ("ana", "ben", "eve"):
        ca.issue(name)
    ca.revoke("eve")
    shutil.copytree(keys, old)
    assert "to every host" in certs(keys, "--renew").output
    assert (days_left(load(old, "ana")), days_left(load(keys, "ana"))) == (20, 365)
    renewal._handshake(load(old, "ana").server, load(keys, "ben").client)
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        renewal._handshake(load(keys, "ana").server, _unchecked(old, "eve"))

    monkeypatch.setattr(renewal, "CHECK_S", 0)
    for order in (("ca.pem", "ca.crl", "ana.pem"), ("ana.pem", "ca.crl", "ca.pem")):
        host = shutil.copytree(old, tmp_path / f"first-{order[0]}")
        running = load(host, "ana")
        for name in order:
            shutil.copy(keys / name, host)
            running.server.files.refresh()
            assert running.server.files.problems() == []
        assert days_left(running) == 365


def _unchecked(folder, name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")
    return context


def test_an_expired_ca_is_extended(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(authority, "CA_DAYS", -0.5)
        patch.setattr(authority, "require_current", lambda *_: None)
        Authority.create(tmp_path).issue("ana")
    assert "ca.pem expired on" in certs(tmp_path, "ben").output
    assert certs(tmp_path, "--renew").exit_code == 0
    assert days_left(load(tmp_path, "ana")) == 365


def test_only_a_renewal_by_the_ca_for_the_same_key_extends_a_connection(tmp_path):
    ca, other = Authority.create(tmp_path / "keys"), Authority.create(tmp_path / "other")
    ca.issue("ben")
    cert, _ = ca.issue("ana", days=2)
    first, files = read(cert), load(ca.ca.parent, "ben").server.files
    key, names = first.public_key(), authority._alternative_names(first)
    wider = x509.SubjectAlternativeName([*names, x509.DNSName("more")])
    other._certificate = ca._certificate  # the same issuer's name, with another key
    for wrong in (
        other._sign("ana", key, names, 9),
        ca._sign("ana", key, wider, 9),
        ca._sign("ana", key, names, -0.5),
        ca._sign_new_key("ana", names, 9)[0],
    ):
        files.add_peer_renewal(wrong.public_bytes(Encoding.PEM))
    files.add_peer_renewal(b"not a certificate")
    assert files.peer_renewal(first.public_bytes(Encoding.DER)) is None
    ca.renew_all()
    for each in (read(cert), first):
        files.add_peer_renewal(each.public_bytes(Encoding.PEM))
    _, end = files.peer_renewal(first.public_bytes(Encoding.DER))
    assert end == read(cert).not_valid_after_utc.timestamp()


@pytest.mark.parametrize("arguments", [(), ("--revoke",), ("--revoke", "--renew")])
def test_other_uses_need_names(tmp_path, arguments):
    result = certs(tmp_path / "keys", *arguments)
    assert (result.exit_code, "NAMES" in result.output, list(tmp_path.iterdir())) == (2, True, [])
