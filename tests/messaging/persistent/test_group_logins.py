"""Requests about groups log in with the settings of librdkafka, on Apache Kafka with mutual TLS."""

import json
import threading
import time
from base64 import b64encode, urlsafe_b64encode
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from apache_kafka import ApacheCluster
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12
from polling import DEADLINE_S, Poller

from orderwire.kafka.clients.connection import KafkaRequestError, LoginRefusedError
from orderwire.kafka.clients.groups import GroupClient, GroupOffset
from orderwire.net.security.authority import Authority

pytestmark = pytest.mark.needs("maven")
MODULES = "org.apache.kafka.common.security"
PROPERTIES = """
sasl.enabled.mechanisms=SCRAM-SHA-256,PLAIN,OAUTHBEARER
listener.name.clients.plain.sasl.jaas.config={0}.plain.PlainLoginModule required \
  user_admin="admin-secret";
listener.name.clients.oauthbearer.sasl.jaas.config={0}.oauthbearer.OAuthBearerLoginModule required \
  unsecuredLoginStringClaim_sub="admin";
listener.name.clients.ssl.client.auth=required
ssl.truststore.type=PEM
ssl.truststore.location={1}/ca.pem
"""
NO_FILES = {"ssl.certificate.location": None, "ssl.key.location": None}
OAUTH = {"sasl.mechanism": "OAUTHBEARER", "sasl.username": None, "sasl.password": None}


class MutualCluster(ApacheCluster):
    def login(self, *user):
        files = {"certificate": "client.pem", "key": "client.key"}
        own = {f"ssl.{kind}.location": str(self.keys / name) for kind, name in files.items()}
        return super().login(*user) | own


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    authority = Authority.create(keys := folder / "keys")
    authority.issue("server")
    authority.issue("client")
    properties = [PROPERTIES.format(MODULES, keys)]
    with MutualCluster(folder / "kafka", keys=keys, properties=properties) as running:
        running.create_topics("t")
        yield running


def token(lifetime_s=3_600):
    parts = {"alg": "none"}, {"sub": "admin", "exp": int(time.time()) + lifetime_s}
    encoded = (urlsafe_b64encode(json.dumps(each).encode()).decode() for each in parts)
    return "".join(each.rstrip("=") + "." for each in encoded)


class TokenEndpoint(BaseHTTPRequestHandler):
    def do_POST(self):
        form = self.rfile.read(int(self.headers["Content-Length"]))
        is_known = self.headers["Authorization"] == f"Basic {b64encode(b'id:word').decode()}"
        self.send_response(200 if is_known and b"scope=kafka" in form else 401)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"access_token": token()}).encode())

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def logins(cluster):
    keys = cluster.keys
    key, own = ((keys / name).read_text() for name in ("client.key", "client.pem"))
    parts = (
        serialization.load_pem_private_key(key.encode(), None),
        x509.load_pem_x509_certificate(own.encode()),
    )
    encryption = serialization.BestAvailableEncryption(b"word")
    store = keys / "client.p12"
    store.write_bytes(pkcs12.serialize_key_and_certificates(b"client", *parts, None, encryption))
    with HTTPServer(("127.0.0.1", 0), TokenEndpoint) as server:
        threading.Thread(target=server.serve_forever).start()
        oidc = {"method": "oidc", "client.id": "id", "client.secret": "word", "scope": "kafka"}
        oidc["token.endpoint.url"] = f"http://127.0.0.1:{server.server_port}/token"
        unsecured = {"enable.sasl.oauthbearer.unsecure.jwt": "true"}
        yield {
            "scram": {},
            "plain": {"sasl.mechanism": "PLAIN"},
            "inline": NO_FILES | {"ssl.certificate.pem": own, "ssl.key.pem": key},
            "store": NO_FILES
            | {"ssl.keystore.location": str(store), "ssl.keystore.password": "word"},
            "unverified": {"ssl.ca.location": None, "enable.ssl.certificate.verification": False},
            "callback": OAUTH | {"oauth_cb": lambda _: (token(), time.time() + 3_600)},
            "oidc": OAUTH | {f"sasl.oauthbearer.{name}": value for name, value in oidc.items()},
            "unsecured": OAUTH | unsecured | {"sasl.oauthbearer.config": "principal=admin"},
        }
        server.shutdown()


def settings(cluster, changes):
    given = cluster.config() | {"log_level": 0} | changes
    return {name: value for name, value in given.items() if value is not None}


def test_each_login_of_librdkafka_can_commit_list_and_delete(cluster, logins):
    for name, changes in logins.items():
        reference = AdminClient(settings(cluster, changes))
        reference.poll(0)
        assert "t" in reference.list_topics(timeout=DEADLINE_S).topics, name
        with closing(GroupClient(settings(cluster, changes), DEADLINE_S)) as groups:
            commits = {name: {("t", 0): GroupOffset(7, name)}}
            groups.commit(commits).complete()
            assert groups.commits(groups.list_all().complete()).complete() == commits
            assert groups.delete([name, "absent"]).complete() == {name: True, "absent": False}


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_members_are_described_with_their_partitions(cluster, protocol):
    own = {"group.id": "members", "group.protocol": protocol, "client.id": "c1"}
    with closing(GroupClient(cluster.config(), DEADLINE_S)) as groups:
        with closing(Consumer(cluster.config() | own)) as consumer:
            consumer.subscribe(["t"])
            Poller().blocking(lambda: [consumer.poll(0.1), consumer.assignment()][1])
            found = groups.describe(["members"]).complete()["members"]
            assert found[1:] == (protocol, [("c1", "/127.0.0.1", [("t", 0)])])
            with pytest.raises(KafkaRequestError, match="NON_EMPTY_GROUP"):
                groups.delete(["members"]).complete()
        groups.delete(["members"]).complete()


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"sasl.password": "wrong"}, LoginRefusedError, "refused the login"),
        (OAUTH | {"oauth_cb": lambda _: (token(-60), 0)}, LoginRefusedError, "refused the token"),
        ({"ssl.ca.location": None}, KafkaRequestError, "certificate verify failed"),
        (NO_FILES, KafkaRequestError, "broker 127.0.0.1"),
        ({"sasl.mechanism": "GSSAPI"}, KafkaRequestError, "SASL GSSAPI"),
    ],
)
def test_a_failed_login_is_no_empty_list(cluster, changes, error, message):
    with (
        closing(GroupClient(settings(cluster, changes))) as groups,
        pytest.raises(error, match=message),
    ):
        groups.list_all().complete()


def test_a_revoked_broker_gets_no_password(cluster):
    (authority := Authority(cluster.keys)).revoke("server")
    groups = GroupClient(settings(cluster, {"ssl.crl.location": str(authority.crl)}))
    with closing(groups), pytest.raises(KafkaRequestError, match="certificate revoked"):
        groups.list_all().complete()
