"""A client that waits for a starting broker can log in with its first connection."""

import subprocess
import sys

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient
from loopback import free_members
from polling import DEADLINE_S


def test_a_starting_broker_refuses_no_listed_user(tmp_path):
    address, users = free_members("broker")["broker"], tmp_path / "users.txt"
    users.touch(0o600)
    users.write_text("".join(f"user{number}=secret\n" for number in range(20)))
    errors = set()
    client = AdminClient(
        {
            "bootstrap.servers": address,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "user19",
            "sasl.password": "secret",
            "reconnect.backoff.ms": 10,
            "reconnect.backoff.max.ms": 10,
            "error_cb": lambda error: errors.add(error.code()),
            "log_level": 0,
            "enable.sparse.connections": False,
        }
    )
    options = f"--data={tmp_path / 'data'}", f"--listen={address}", f"--users={users}"
    options += "--sasl=SCRAM-SHA-256", "--insecure"
    with subprocess.Popen([sys.executable, "-m", "orderwire", "broker", *options]) as broker:
        try:
            assert client.list_topics(timeout=DEADLINE_S).brokers
            client.poll(0)
        finally:
            broker.kill()
    assert KafkaError._AUTHENTICATION not in errors
