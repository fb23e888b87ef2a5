"""`fleet enrol` and `revoke` on both kinds of broker, with both defaults of the authoriser."""

from contextlib import closing

import pytest
from broker_harness.secured import KINDS, Site, orderwire, secured_brokers
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AclBinding, AclBindingFilter, AdminClient
from kafka_cluster import until
from polling import DEADLINE_S

from orderwire.pipeline.errors import TopicAccessError
from orderwire.recorder.enrolment.access import own_topics
from orderwire.records.names import ALIASES_TOPIC, CLOCK_TOPIC
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network


@pytest.fixture(scope="module", params=KINDS)
def open_brokers(request, tmp_path_factory):
    """All users may use a resource that has no ACL."""
    folder = tmp_path_factory.mktemp("open")
    with secured_brokers(request.param, folder, allows_without_acl=True) as brokers:
        yield brokers


@pytest.fixture
def open_site(open_brokers, tmp_path):
    with closing(Site(open_brokers, tmp_path)) as site:
        yield site


def is_logged(producer, topic, key="k"):
    errors = []
    try:
        producer.produce(topic, '{"n": 1}', key, 0, lambda error, _: errors.append(error))
    except KafkaException:
        return False
    producer.flush(DEADLINE_S)
    return errors[0] is None


def robot_producer(login):
    """It stops when its login fails, as after Orderwire's broker has closed its connection."""

    def on_error(error):
        if error.name() == "_AUTHENTICATION":
            producer.purge(blocking=False)

    producer = Producer(login | {"error_cb": on_error})
    return producer


def visible(site):
    admin = AdminClient(site.brokers.config(site.user) | {"log_level": 0})
    return set(admin.list_topics(timeout=DEADLINE_S).topics)


def check_revocation(site, operator="admin"):
    name = f"{site.site}/r1"
    topics = own_topics(name)
    with robot_producer(site.enrol(user=operator)[1]) as producer:
        assert all(is_logged(producer, topic) for topic in (*topics[:3], CLOCK_TOPIC))
        assert site.fleet("revoke", name, user=operator).exit_code == 0
        assert not any(is_logged(producer, topic) for topic in topics)
    assert visible(site).isdisjoint(topics)
    assert site.fleet("revoke", name, user=operator).exit_code == 0
    output, login = site.enrol(user=operator)
    assert "connections.max.reauth.ms" in output
    with robot_producer(login) as producer:
        assert all(is_logged(producer, topic) for topic in (*topics[:3], CLOCK_TOPIC))
    assert visible(site).isdisjoint(topics)


def test_a_revoked_robot_stops_where_the_default_is_to_deny(site):
    check_revocation(site)


def test_a_revoked_robot_stops_where_the_default_is_to_allow(open_site):
    open_site.brokers.add_user("operator")  # which is no super user
    check_revocation(open_site, "operator")
    assert {ALIASES_TOPIC, CLOCK_TOPIC} <= visible(open_site)


@pytest.mark.needs("maven")
def test_the_other_users_can_log_in_after_a_revocation_and_a_restart_of_apache_kafka(tmp_path):
    """Kafka drops all users if a deleted one comes first in its hash map, as this name does."""
    with secured_brokers("apache", tmp_path) as brokers:
        brokers.add_user("fleet/r8")
        access = "--bootstrap", brokers.address, "--client-config", brokers.login_file()
        assert orderwire("fleet", "revoke", "fleet/r8", *access).exit_code == 0
        brokers.restart_in_turn()
        refusals = []
        robot = AdminClient(brokers.config("fleet/r8") | {"error_cb": refusals.append})
        until(lambda: robot.poll(0.1) and any(it.name() == "_AUTHENTICATION" for it in refusals))
        assert orderwire("fleet", "enrol", "fleet/r8", tmp_path / "r8", *access).exit_code == 0


def test_an_operator_is_told_which_acl_it_lacks(site):
    name, file = f"{site.site}/r1", site.folder / "r1.properties"
    for arguments in ("enrol", name, file), ("revoke", name):
        assert "Alter on the cluster" in site.fleet(*arguments, user=site.user).output
    site.brokers.allow(site.user, "ALTER", "kafka-cluster", resource="BROKER")
    done = site.fleet("enrol", name, file, user=site.user)
    assert "Create, Write and AlterConfigs on the topics" in done.output
    assert not file.exists()


def test_revoke_closes_the_topics_that_an_earlier_release_left_without_acls(open_site):
    open_site.enrol()
    topics = own_topics(name := f"{open_site.site}/r1")
    rules = [AclBindingFilter("TOPIC", it, "LITERAL", None, None, "ANY", "ANY") for it in topics]
    for done in open_site.admin.delete_acls(rules).values():
        done.result(DEADLINE_S)
    assert open_site.fleet("revoke", name).exit_code == 0
    assert visible(open_site).isdisjoint(topics)


def test_an_ingest_that_needed_no_acl_refuses_until_it_has_those_that_enrol_names(open_site):
    output, login = open_site.enrol()
    samples, *_ = topics = own_topics(f"{open_site.site}/r1")[:3]
    assert "were open to all users" in output
    assert f"need Read on {', '.join(topics)}, and" in output
    with robot_producer(login) as producer:
        assert is_logged(producer, samples, f"{open_site.site}/r1/heat")
    for topic in topics[:2]:
        with pytest.raises(TopicAccessError, match=f"read topic {topic} "):
            open_site.ingest()
        open_site.allow(topic)
    assert open_site.ingest().rows == 1


def test_no_login_is_created_on_a_broker_without_acls(tmp_path):
    (users := tmp_path / "users").touch(0o600)
    users.write_text("admin=word\n")
    (config := tmp_path / "admin.properties").touch(0o600)
    config.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
        "sasl.username=admin\nsasl.password=word\n"
    )
    with BrokerProcess.start(
        tmp_path / "log", f"--users={users}", "--sasl=SCRAM-SHA-256"
    ) as broker:
        options = f"--bootstrap={broker.address}", f"--client-config={config}"
        assert "--authorize" in orderwire("fleet", "enrol", "r1", tmp_path / "r1", *options).output
        assert "has no user" in orderwire("fleet", "revoke", "r1", *options).output


def test_a_robot_is_revoked_although_the_broker_takes_no_more_acls(tmp_path):
    with (
        secured_brokers("orderwire", tmp_path / "log") as brokers,
        closing(Site(brokers, tmp_path)) as site,
    ):
        site.enrol()
        rules = [
            AclBinding("TOPIC", f"t{number}", "LITERAL", "User:a", "*", "READ", "ALLOW")
            for number in range(10_000 - 8)
        ]
        for done in site.admin.create_acls(rules).values():
            done.result(DEADLINE_S)
        assert '"acls":7' in site.fleet("revoke", f"{site.site}/r1", "--json").stdout.replace(
            " ", ""
        )
