"""The certificates in a Kafka client's configuration."""

import time

import pytest
from confluent_kafka import Producer
from cryptography import x509

from orderwire import Credentials
from orderwire.net import client_files
from orderwire.net.client_files import ClientFiles
from orderwire.net.security.authority import Authority
from orderwire.spool.upload.brokers import Brokers


@pytest.fixture
def ca(tmp_path, monkeypatch):
    monkeypatch.setattr(client_files, "CHECK_S", 0)
    return Authority.create(tmp_path)


def end_of(path):
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc.timestamp()


def config(ca, cert=None, key=None):
    files = {"ca": ca.ca, "certificate": cert, "key": key}
    named = {f"ssl.{kind}.location": str(path) for kind, path in files.items() if path}
    return {"security.protocol": "ssl", **named}


def test_the_earliest_expiry_covers_credentials_and_broker_config(ca):
    soon, later = ca.issue("soon", days=3), ca.issue("later", days=9)
    assert Brokers(None, None).certificate_expiry() is None
    assert Brokers(None, config(ca)).certificate_expiry() == end_of(ca.ca)
    inline = {"security.protocol": "SASL_SSL", "ssl.ca.pem": ca.ca.read_text()}
    assert Brokers(None, inline).certificate_expiry() == end_of(ca.ca)
    for own, configured in ((soon, later), (later, soon)):
        credentials = Credentials.load(cert=own[0], key=own[1], ca=ca.ca)
        brokers = Brokers(None, config(ca, *configured), credentials=credentials)
        assert brokers.certificate_expiry() == end_of(soon[0])


def test_replaced_files_count_only_once_they_are_complete(ca):
    cert, key = ca.issue("r1", days=-0.5)
    files = ClientFiles(properties := config(ca, cert, key))
    assert [f"{cert} expired on" in each for each in files.problems()] == [True]
    for old, new in zip((cert, key), ca.issue("r2"), strict=True):
        files.refresh()
        assert files.version == 0
        Producer(files.usable(properties) | {"log_level": 0}).flush(0)  # fails for a wrong key
        new.replace(old)
    files.refresh()
    assert (files.version, files.problems()) == (1, [])
    assert files.expiries[str(cert)] > time.time()


@pytest.mark.parametrize("body", ["", "AAAA", "MIIB", "MAA=", "not base64!"])
def test_malformed_certificates_are_left_to_the_client(ca, body):
    ca.ca.write_text(f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
    assert ClientFiles(config(ca)).expiries == {}
