"""`orderwire doctor` on set-ups that are really broken."""

import json
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import click
import msgspec
import pytest
from certificates import Authority
from click.testing import CliRunner
from loopback import free_members
from namespaces import network
from web_harness.console import serving

import orderwire
from orderwire import Fifo, Topic, TransientLocal, Unordered
from orderwire.cli.main import main
from orderwire.messaging import reporting
from orderwire.net.clock import GroupClock
from orderwire.sync import Participant

pytestmark = pytest.mark.network


def faults(output, status):
    """Return `check: message` of each problem, after checking the status and the remedies."""
    found = json.loads(output)["findings"]
    assert all(each["remedy"] for each in found if each["status"] in ("warning", "problem"))
    problems = [f"{f['check']}: {f['message']}" for f in found if f["status"] == "problem"]
    assert status == bool(problems), found
    return problems


def doctor(*options, timeout_s=30):
    result = CliRunner().invoke(main, ["doctor", "--json", f"--timeout={timeout_s}", *options])
    assert result.stdout, (result.stderr, result.exception)
    return faults(result.stdout, result.exit_code), result.stdout


def test_without_arguments_it_needs_only_the_core_and_contacts_nothing(tmp_path):
    for package in (click, msgspec, orderwire):
        (tmp_path / package.__name__).symlink_to(Path(package.__file__).parent)
    for name, lines in {
        "orderwire_core-9": "Requires-Dist: click>=8.2\nRequires-Dist: kazoo>=2; extra == 'z'",
        "click-8.1.10": "",
    }.items():
        (folder := tmp_path / f"{name}.dist-info").mkdir()
        name, _, version = name.partition("-")
        (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n{lines}\n")
    program = (
        "import sys\n"
        "sys.addaudithook(lambda e, _: e in ('socket.connect', 'socket.sendto') and sys.exit(9))\n"
        "from orderwire.cli.main import main; main()"
    )
    variables = {
        "PYTHONPATH": str(tmp_path),
        "ORDERWIRE_ADDRESS": "127.0.0.1:9",
        "JAVA_HOME": "absent",
    }
    done = subprocess.run(
        [sys.executable, "-S", "-c", program, "doctor", "--json"],
        env=os.environ | variables | {"ORDERWIRE_INTERPRETED": "1"},
        capture_output=True,
        text=True,
        cwd=tmp_path,
    )
    assert faults(done.stdout, done.returncode) == [
        "libraries: click 8.1.10 is installed, but Orderwire needs >=8.2"
    ]
    found = {each["check"]: each for each in json.loads(done.stdout)["findings"]}
    assert {"broker,", "spark,", "tls,"} <= set(found["extras"]["message"].split())
    assert (found["compiled"]["status"], found["java"]["status"]) == ("warning", "note")


def test_an_old_java_and_a_taken_port(tmp_path, monkeypatch):
    assert doctor()[0] == []
    (java := tmp_path / "bin" / "java").parent.mkdir()
    java.write_text("#!/bin/sh\necho 'openjdk version \"1.8.0_392\"' >&2\n")
    java.chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        old, port = doctor(f"--port={address}")[0]
    assert old == f"java: {java} is Java 8"
    assert port.endswith(f"{address}: Address already in use")
    text = CliRunner().invoke(main, ["doctor"]).stdout
    assert "PROBLEM  java" in text
    assert "Remedy: Total order without voters, replicated brokers or Spark needs Java 17" in text


def tls(cert, key, ca):
    return f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca}"


def test_each_fault_of_a_certificate(tmp_path, monkeypatch):
    ours, theirs = Authority(tmp_path, "ours"), Authority(tmp_path, "theirs")
    (cert, key), (_, other_key) = ours.issue("ana"), ours.issue("ben")
    assert doctor(*tls(cert, key, ours.ca), "--me=x@ana", "--host=127.0.0.1")[0] == []
    issuer, mismatch, host, name = doctor(
        *tls(cert, other_key, theirs.ca), "--me=ben", "--host=plant.example"
    )[0]
    assert f"which is not in {theirs.ca}" in issuer
    assert f"{other_key} is not the key of {cert}" in mismatch
    assert ("at plant.example" in host, "'ana', not 'ben'" in name) == (True, True)
    assert "cannot be read as a certificate" in doctor(*tls(key, key, ours.ca))[0][0]
    assert "cannot be read as a private key" in doctor(*tls(cert, cert, ours.ca))[0][0]

    soon = tls(*ours.issue("soon", days=2), ours.ca)
    assert "expires on" in doctor(*soon)[1]
    assert CliRunner().invoke(main, ["doctor", "--strict", *soon]).exit_code == 1
    assert "expired on" in doctor(*tls(*ours.issue("old", days=1e-9), ours.ca))[0][0]
    ours._authority.revoke("ana")
    assert "is revoked" in doctor(*tls(cert, key, ours.ca))[0][0]


def test_an_unset_clock_and_a_peer_that_is_ahead(monkeypatch):
    ahead = GroupClock(wall_ns=lambda: time.time_ns() + 7_250 * 10**9)
    with Participant("ana", clock=ahead) as ana:
        ana.reader(Topic("a", Fifo()))
        ana.writer(Topic("a", Fifo())).write(b"establishes its time")
        output = doctor("--join")[1]
    assert "the wall clock of ana is 72" in output
    assert "the group time, which live samples carry, is 72" in output
    monkeypatch.setattr(time, "time_ns", lambda: 40 * 10**9)
    assert doctor()[0] == ["clock: the wall clock is not set: it shows 1970-01-01 00:00:40 UTC"]


def test_qos_mismatches_and_versions_in_a_running_domain(monkeypatch):
    assert "found no other participant" in doctor("--join")[1]
    with Participant("ana") as ana, Participant("ben") as ben:
        writers = [ana.writer(Topic(name, Fifo())) for name in "abc"]
        ben.reader(Topic("a", Fifo()))
        assert doctor("--join")[0] == []
        ben.reader("b", order=Unordered())
        ben.reader(Topic("c", Fifo(), durability=TransientLocal()))
        monkeypatch.setattr(reporting, "_release", lambda: "0.0.7")
        (order, durability), output = doctor("--join")
        assert [each.matched for each in writers] == [1, 0, 0]
    assert order.endswith("ana to ben. The writer offers Fifo; the reader requests Unordered.")
    assert "the reader requests TransientLocal" in durability
    assert "runs Orderwire 0.0.7" in output


def test_static_members_and_a_peer_with_another_ca(tmp_path):
    ours, theirs = Authority(tmp_path, "ours"), Authority(tmp_path, "theirs")
    members = free_members("ana", "ben")
    options = [f"--member={name}={address}" for name, address in members.items()]
    with Participant("ana", members=members, credentials=ours.credentials("ana")):
        good, bad = (tls(*each.issue("ben"), each.ca) for each in (ours, theirs))
        (stopped,) = doctor(*options, *good)[0]
        assert "ben at" in stopped
        assert "not running" in stopped
        problems, output = doctor(*options, *good, "--me=ben")
        assert (problems, "UDP packets of" in output) == ([], True)
        assert "certificate" in doctor(*options, *bad, "--me=ben", timeout_s=2)[0][0]  # expires
    assert "Connection refused" in doctor(f"--address={members['ana']}")[0][0]


@pytest.mark.needs("root")
def test_firewalls_and_a_small_mtu(tmp_path):
    with network(2) as (server, robot), server.entered(), ExitStack() as stack:
        address, ana = f"{server.address}:9092", f"ana at {server.address}:7500"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("JAVA_HOME", str(tmp_path))
            options = f"--listen={address}", "--insecure", "--no-web", f"--data={tmp_path}"
            stack.enter_context(serving("up", *options))
        stack.enter_context(Participant("ana", address=address, insecure=True, data_port=7500))

        def check(timeout_s=30):
            options = f"--address={address}", "--insecure", "--json", f"--timeout={timeout_s}"
            child = robot.python("-m", "orderwire", "doctor", *options, "--data-port=7500")
            output = child.stdout.read()
            return faults(output, child.wait()), output

        problems, output = check()
        assert (problems, "runs without ZooKeeper" in output) == ([], True)
        for match, timeout_s, is_problem, text in (
            ("udp dport 7500", 30, True, f"UDP does not reach {ana}, but TCP does"),
            ("ip protocol udp ip length gt 1400", 30, True, f"packets of 1400 bytes reach {ana}"),
            ("tcp dport 7500", 30, False, f"{ana} is reached only through a TCP tunnel"),
            (f"ip daddr {server.address} tcp dport 7500", 30, False, "ana connects only outward"),
            ("udp dport 9092", 6, False, f"{address} does not respond on UDP"),
            ("tcp dport 9092", 1, True, f"cannot reach `orderwire up` at {address}"),
        ):
            server.drop(match)
            problems, output = check(timeout_s)
            assert (len(problems), text in output) == (is_problem, True), output
            server.restore()
