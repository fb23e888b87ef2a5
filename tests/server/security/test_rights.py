"""`doctor` and a bridge's `/readyz` name each missing right, and the guide's ACLs suffice."""

import json
import re
import shlex
import urllib.error
import urllib.request
from contextlib import ExitStack

import pytest
from apache_kafka import java
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.secured import orderwire, secured_brokers
from kafka_cluster import until
from polling import DEADLINE_S
from snippets import ROOT, Snippet, run_in_shell, snippets

from orderwire.pipeline import find_gaps
from orderwire.records.status.topics import status_topic

pytestmark = pytest.mark.network
INTERNAL = "_orderwire_aliases", "_orderwire_schemas", "_orderwire_clock"


def doctor(site, *options, login=None):
    """Return the problems with the brokers."""
    brokers = f"--brokers={site.brokers.address}", f"--client-config={login or site.login_file}"
    done = orderwire("doctor", "--json", "--timeout=60", *brokers, *options)
    found = [it for it in json.loads(done.stdout)["findings"] if it["check"] in ("login", "acls")]
    assert "warning" not in [each["status"] for each in found], found
    problems = [each["message"] for each in found if each["status"] == "problem"]
    assert done.exit_code == bool(problems)
    return problems


def check_each(site, rights, *options, login=None, user=None):
    """Deny one right at a time."""
    assert doctor(site, *options, login=login) == []
    site.user = user or site.user
    for operation, topic in rights:
        site.deny(topic, operations=operation.upper().replace("ECO", "E_CO"))
        (problem,) = doctor(site, *options, login=login)
        assert problem.endswith(f"lacks {operation} on the topic {topic}")
        site.remove_denials()


def test_doctor_logs_in(site, tmp_path):
    (wrong := tmp_path / "wrong").touch(0o600)
    wrong.write_text(site.login_file.read_text().replace("-secret", "-guess"))
    (none := tmp_path / "none").touch()
    for login in wrong, none:
        (problem,) = doctor(site, "--timeout=1", login=login)
        assert problem.startswith("cannot log in")
        assert "guess" not in problem


def test_doctor_tests_each_right_of_a_bridge_whose_topics_do_not_exist(site):
    topic, status = site.site, status_topic(site.site)
    site.allow(f"{topic}*", operations="CREATE,WRITE,READ,DESCRIBE_CONFIGS")
    (problem,) = doctor(site, f"--kafka-topic={topic}")
    assert all(f"on the topic {each}" in problem for each in (status, *INTERNAL))
    site.allow(status, *INTERNAL, operations="CREATE,WRITE")
    before = set(site.admin.list_topics(timeout=DEADLINE_S).topics)
    rights = [(each, topic) for each in ("Create", "Write", "Read", "DescribeConfigs")]
    rights += [("Create", status), *(("Write", each) for each in (status, *INTERNAL))]
    check_each(site, rights, f"--kafka-topic={topic}")
    after = set(site.admin.list_topics(timeout=DEADLINE_S).topics)
    assert after - before <= {"__consumer_offsets"}


def test_doctor_tests_each_right_of_an_enrolled_robot_and_of_its_ingest(site):
    site.enrol()
    kinds = "orderwire_source", "_orderwire_status", "_orderwire_schemas"
    own = samples, *_ = [site.own_topic(kind) for kind in kinds]
    site.allow("_orderwire_*")
    (problem,) = doctor(site)
    assert f"Read and perhaps DescribeConfigs on the topic {samples}" in problem
    site.allow("orderwire_source.*", operations="READ,DESCRIBE_CONFIGS")
    shared = *INTERNAL[:2], "_orderwire_status", "_orderwire_retired"
    check_each(site, [("DescribeConfigs", samples), *(("Read", it) for it in (*own, *shared))])
    site.brokers.allow(site.user, "READ", "*", resource="GROUP", permission="DENY")
    assert doctor(site) == ["an ingest lacks Read on the groups orderwire-ingest:*"]
    rights = [("Write", each) for each in (*own, "_orderwire_clock")]
    check_each(site, rights, login=site.robot_file, user=f"{site.site}/r1")


def readiness(bridge):
    try:
        with urllib.request.urlopen(f"http://{bridge.http}/readyz", timeout=DEADLINE_S) as response:
            return response.read().decode().strip()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.needs("mosquitto")
def test_a_bridge_without_its_status_acl_is_not_ready_and_keeps_its_losses(site, tmp_path):
    def start():
        options = [f"--url={mqtt.url}", "--in=#", "--durability=persistent", "--record-mib=1"]
        options += [f"--brokers={site.brokers.address}", f"--client-config={site.login_file}"]
        options += [f"--prefix={site.site}", f"--spool={tmp_path / 'spool'}"]
        state = {"XDG_STATE_HOME": str(tmp_path)}
        return Bridge(stack, tmp_path, "mqtt", *options, env=state).wait_for("connected to")

    def gaps():
        site.ingest()
        return [(gap.state, gap.reason) for gap in find_gaps(site.lake).gaps]

    site.allow(f"{site.site}*", operations="ALL")
    site.allow(*INTERNAL, operations="CREATE,WRITE")
    site.allow("_orderwire_*")
    advice = f"'{status_topic(site.site)}'.*allow Create and Write"
    (large := tmp_path / "large").write_bytes(bytes(2 << 20))
    with ExitStack() as stack:
        mqtt = Mosquitto(stack, tmp_path)
        bridge = start()
        mqtt.publish("heat", "-m", '{"n": 1}')
        mqtt.publish("heat", "-f", large)
        until(lambda: re.search(advice, readiness(bridge)) and bridge.count("in") == 2)
        bridge.stop()
        assert gaps() == [("unknown", "status_missing")]
        bridge = start()
        until(lambda: re.search(advice, readiness(bridge)))
        bridge.stop()
        site.allow(status_topic(site.site), operations="CREATE,WRITE")
        bridge = start()
        until(lambda: ("lost", "too_large") in gaps())
        assert readiness(bridge) == "ok"


@pytest.mark.needs("maven")
def test_the_guide_to_apache_kafka_gives_each_login_its_acls(tmp_path):
    page = (ROOT / "docs/guides/apache-kafka.md").read_text()
    command = shlex.join([*java("kafka_2.13", "kafka-tools"), "org.apache.kafka.tools.AclCommand"])
    (tool := tmp_path / "kafka-acls.sh").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    tool.chmod(0o700)
    with secured_brokers("apache", tmp_path / "log") as brokers:
        for user in "operator", "ingest", "console":
            brokers.add_user(user).rename(tmp_path / f"{user}.properties")
        (tmp_path / "root.properties").write_text(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\nsasl.jaas.config="
            "org.apache.kafka.common.security.scram.ScramLoginModule required "
            f'username="admin" password="{brokers.password("admin")}";\n'
        )
        path = Snippet("sh", "", f"PATH={tmp_path}:{tmp_path}/.venv/bin:$PATH\n", "")
        run_in_shell([path, *snippets(page.replace("kafka:9093", brokers.address))], tmp_path)
