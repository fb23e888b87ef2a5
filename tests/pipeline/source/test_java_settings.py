"""A connector job's login and key stores work with librdkafka."""

import subprocess
from pathlib import Path

import pytest
from certificates import Authority
from confluent_kafka import Producer
from polling import DEADLINE_S

from orderwire.base.java import find_java
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.java_settings import translate
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.server.broker import BrokerProcess

PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"


@pytest.mark.parametrize(
    ("fields", "password"),
    [
        ('username="ana" password="a=b; #c";', "a=b; #c"),
        ("\n password = 'it\\'s'\n username = 'ana' ;", "it's"),
        (r'username=ana password="\\\"é";', '\\"é'),
    ],
)
def test_a_login_is_read_from_jaas(fields, password):
    found = translate({"sasl.jaas.config": f"{PLAIN} {fields}"})
    assert found == {"sasl.username": "ana", "sasl.password": password}


@pytest.mark.parametrize("jaas", [f'{PLAIN} password="hunter2', "Krb5LoginModule required;", ""])
def test_an_unusable_login_is_refused_without_its_password(jaas):
    with pytest.raises(OptionError, match="must name PlainLoginModule") as raised:
        translate({"sasl.jaas.config": jaas})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("kind", ["JKS", "PKCS12"])
def test_java_stores_are_accepted(tmp_path, kind):
    def store(name, *command):
        keytool = Path(find_java("The test")[0]).resolve().with_name("keytool")
        where = ["-keystore", tmp_path / name, "-storetype", kind, "-storepass", "secret"]
        subprocess.run([keytool, *command, *where], check=True, capture_output=True)
        return {f"ssl.{name}.location": str(tmp_path / name), f"ssl.{name}.password": "secret"}

    authority = Authority(tmp_path, "test")
    cert, key = authority.issue("broker")
    java = {"security.protocol": "SSL", "ssl.truststore.type": kind}
    java |= store("truststore", "-importcert", "-noprompt", "-file", authority.ca)
    java |= store(
        "keystore", "-genkeypair", "-keyalg", "EC", "-dname", "CN=a", "-keypass", "secret"
    )
    with BrokerProcess.start(tmp_path / "data", f"--tls-cert={cert}", f"--tls-key={key}") as broker:
        settings = translate(java | {"bootstrap.servers": broker.address})
        Producer(settings).list_topics("created", DEADLINE_S)
        client = KafkaClient(settings.items())
        assert client.topics() == ["created"]
        client.close()
    with pytest.raises(OptionError, match=r"check kafka\.ssl\.truststore\.password"):
        translate(java | {"ssl.truststore.password": "mistaken"})
