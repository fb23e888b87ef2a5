"""Both kinds of broker with logins and ACLs, and a site with its own topics and users on them."""

import uuid
from contextlib import contextmanager

import pytest
from apache_kafka import ApacheCluster
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AclBindingFilter
from kafka_cluster import ADMIN, StandaloneBroker, until
from lake_harness.inline_spark import inline_spark
from lake_harness.recorders import Recorder
from polling import DEADLINE_S

from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.ingest_groups import GROUP_PREFIX
from orderwire.records.names import ALIASES_TOPIC, kafka_name

KINDS = ["orderwire", pytest.param("apache", marks=pytest.mark.needs("maven"))]


@contextmanager
def secured_brokers(kind, folder, **options):
    with (ApacheCluster if kind == "apache" else StandaloneBroker)(folder, **options) as brokers:
        brokers.create_topics(ALIASES_TOPIC)
        yield brokers


def orderwire(*arguments):
    return CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)


class Site:
    """A `Recorder`'s plant. Its `user` starts without any right to a topic."""

    def __init__(self, brokers, folder):
        self.brokers, self.folder, self.admin = brokers, folder, brokers.admin
        self.site = self.user = f"s{uuid.uuid4().hex[:8]}"
        self.login_file = brokers.add_user(self.user)
        brokers.allow(self.user, "READ", f"{GROUP_PREFIX}*", resource="GROUP")
        self.producer = Producer(brokers.config() | {"log_level": 0, "linger.ms": 0})
        self.source = TopicSource(bootstrap=brokers.address, client=brokers.login(self.user))
        self.lake = Lake(folder / "lake")
        self.logs = {}

    @property
    def topics(self):
        return [topic for topic, _ in self.logs]

    def close(self):
        self.admin = self.producer = None
        CLIENTS.sweep(0)

    def allow(self, *topics, operations="READ"):
        self.brokers.allow(self.user, operations, *topics)

    def deny(self, *topics, operations="ALL"):
        self.brokers.allow(self.user, operations, *topics, permission="DENY")

    def remove_denials(self):
        rules = AclBindingFilter("ANY", None, "ANY", f"User:{self.user}", None, "ANY", "DENY")
        self.admin.delete_acls([rules])[rules].result(DEADLINE_S)
        until(lambda: not self.admin.describe_acls(rules).result(DEADLINE_S))

    def append(self, topic, value, key=None, headers=None):
        errors = []
        self.producer.produce(topic, value, key, 0, lambda e, _: errors.append(e), headers=headers)
        self.producer.flush(DEADLINE_S)
        assert errors == [None]

    def recorder(self, robot="r1", *, shared=False):
        recorder = Recorder(self, robot, shared=shared)
        if shared:
            self.append(ALIASES_TOPIC, recorder.kafka_topic, recorder.topic)
        return recorder

    def fleet(self, *arguments, user=ADMIN):
        login = f"--client-config={self.brokers.login_file(user)}"
        return orderwire("fleet", *arguments, f"--bootstrap={self.brokers.address}", login)

    def enrol(self, robot="r1", user=ADMIN):
        """Return the command's output and the robot's settings. `robot_file` has its login."""
        self.robot_file = self.folder / f"{uuid.uuid4().hex}.properties"
        done = self.fleet("enrol", f"{self.site}/{robot}", self.robot_file, user=user)
        assert done.exit_code == 0, done.output
        login = dict(line.split("=", 1) for line in self.robot_file.read_text().splitlines())
        return done.output, login | {"bootstrap.servers": self.brokers.address, "log_level": 0}

    def own_topic(self, kind, robot="r1"):
        """Return a robot's Kafka topic of a kind such as `orderwire_source`."""
        return f"{kind}.{kafka_name(f'{self.site}/{robot}')}"

    def ingest(self, topics=None, stop=None, **options):
        options |= {"topics": topics or f"{self.site}/#", "stop": stop, "interval_s": stop and 1}
        return ingest_table(inline_spark(), self.source, self.lake, table="rows", **options)
