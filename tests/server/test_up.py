"""`orderwire up`: one address, supervision, restarts and growth."""

import json
import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import click
import psutil
import pytest
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import until

from orderwire import Fifo, SelectiveTotal, Topic
from orderwire.cli.main import main
from orderwire.cli.options.address import source_argument
from orderwire.messaging.discovery.sockets.local import local_deployment, registered_deployment
from orderwire.server import service
from orderwire.sync import Participant


def run(*arguments):
    return CliRunner().invoke(main, [str(each) for each in arguments])


def refusal(*arguments):
    command = [sys.executable, "-m", "orderwire", "up", "--listen=127.0.0.1:0", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Start `orderwire up` in a temporary directory and export its address."""
    monkeypatch.chdir(tmp_path)

    def start(*options):
        command = [sys.executable, "-m", "orderwire", "up", "--listen=127.0.0.1:0", *options]
        process = stack.enter_context(
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        )
        stack.callback(stop, process)
        line = process.stdout.readline()
        assert line, process.stderr.read()
        monkeypatch.setenv(*line.split()[1].split("="))
        return process

    with ExitStack() as stack:
        yield start


def stop(process):
    process.terminate()
    return process.wait(DEADLINE_S)


def next_pid(process, service):
    lines = (re.search(rf"{service} listens .*pid (\d+)", line) for line in process.stderr)
    return int(next(filter(None, lines))[1])


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def exchange(order, **options):
    topic = Topic("t", order)
    with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
        reader, writer = ben.reader(topic), ana.writer(topic)
        writer.wait_matched(timeout_s=DEADLINE_S)
        writer.write(b"hello")
        assert reader.take(DEADLINE_S).data == b"hello"


def store(tmp_path):
    (tmp_path / "in").write_text("kept")
    assert run("topic", "write", "log", "--file=in").exit_code == 0


def test_without_java_it_serves_restarts_a_broker_and_leaves_no_orphans(up, tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    process = up()
    assert "SelectiveTotal is unavailable" in process.stderr.readline()
    exchange(Fifo())
    with Participant("ana") as ana, monkeypatch.context() as other_terminal:
        other_terminal.delenv("ORDERWIRE_ADDRESS")
        with Participant("ben"):
            until(lambda: "ben" in ana.members)
    assert run("pub", "a/b", "1", "2", "--durability=persistent", "--partitions=2").exit_code == 0
    psutil.Process(next_pid(process, "broker-0")).kill()
    next_pid(process, "broker-0")
    assert run("topic", "read", "a.b").stdout == "12"
    children = psutil.Process(process.pid).children(recursive=True)
    assert len(children) == 3
    process.kill()
    until(lambda: all(map(has_exited, children)))


def test_total_order_and_growth_from_one_broker(up, tmp_path):
    process = up()
    assert "in use by another `orderwire up`" in refusal()
    exchange(SelectiveTotal(group="a.b/c"))
    exchange(Fifo(), domain="other")
    store(tmp_path)
    children = psutil.Process(process.pid).children(recursive=True)
    assert stop(process) == 0
    assert all(map(has_exited, children))

    def replicated():
        brokers = json.loads(run("cluster", "status", "--json").stdout)["brokers"]
        partitions = [each for broker in brokers for each in broker["partitions"]]
        return any(p["topic"] == "log" and len(p.get("isr", ())) == 2 for p in partitions)

    process = up("--replicas=2")
    until(replicated)
    assert stop(process) == 0
    assert "holds 2 brokers" in refusal("--replicas=1")
    up()
    until(replicated)
    assert run("topic", "read", "log").stdout == "kept"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--replicas=3"], "replication needs ZooKeeper"),
        (["--broker-option=--flush=never"], "broker-0 exited with status 2"),
    ],
)
def test_a_failed_start_is_explained(options, message, tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    assert message in refusal(f"--data={tmp_path}", *options)


def test_sub_adopts_total_order_and_reads_the_log(up):
    up()
    command = [sys.executable, "-m", "orderwire", "sub", "t", "--raw"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as sub:
        try:
            assert (
                run(
                    "pub", "t", "hi", "--order=selective-total", f"--timeout={DEADLINE_S}"
                ).exit_code
                == 0
            )
            assert sub.stdout.readline() == b"hi\n"
        finally:
            stop(sub)
    assert run("pub", "a/b", 1, 2, 3, "--durability=persistent", "--order=unordered").exit_code == 0
    assert run("sub", "a/*", "--start=2020-01-01", "--count=3", "--raw").stdout == "1\n2\n3\n"
    runs = [run("sub", "a/*", "--position=p", "--count=1", "--raw") for _ in range(2)]
    assert [each.stdout for each in runs] == ["1\n", "2\n"]


def test_an_address_without_a_deployment_is_named(monkeypatch):
    with socket.socket(type=socket.SOCK_DGRAM) as unresponsive:
        unresponsive.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unresponsive.getsockname()[1]}"
        monkeypatch.setenv("ORDERWIRE_ADDRESS", address)
        with pytest.raises(TimeoutError, match=f"`orderwire up` at {address}.*ORDERWIRE_ADDRESS"):
            Participant("ana", join_s=0.05)


@pytest.mark.parametrize(
    ("given", "meant"),
    [("t", "t@env:1"), ("t --address=flag:1", "t@flag:1"), ("t@own:1", "t@own:1"), (".", ".")],
)
def test_a_bare_topic_is_read_from_the_address(given, meant):
    command = click.command("echo")(source_argument(lambda source: click.echo(source)))
    result = CliRunner(env={"ORDERWIRE_ADDRESS": "env:1"}).invoke(command, given)
    assert result.stdout == f"{meant}\n"


def test_the_ports_of_the_previous_run_are_reused(up, tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        port = held.getsockname()[1]
        ports = {"brokers": [0], "bootstrap": port, "zookeeper": 0, "metadata": 0, "version": 1}
        (tmp_path / "ports.json").write_text(json.dumps(ports))
        up("--data=.")
    with Participant("ana", bootstrap=f"127.0.0.1:{port}"), Participant("ben") as ben:
        until(lambda: "ana" in ben.members)


def test_participants_that_precede_it_stay_together_and_warn(caplog):
    address = free_members("up")["up"]
    with ExitStack() as stack:
        with Participant("ana") as ana:
            stack.enter_context(registered_deployment("default", address, joinable=True))
            with Participant("ben"):
                until(lambda: "ben" in ana.members)
        assert f"restart it with ORDERWIRE_ADDRESS={address}" in caplog.text
        assert local_deployment("default") == address
    assert local_deployment("default") is None


def test_an_open_log_is_rotated(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "LOG_BYTES_MAX", 3)
    with (log := tmp_path / "a.log").open("ab", buffering=0) as file:
        for text in (b"first", b"second", b"end"):
            file.write(text)
            service.rotate(log)
    assert (log.read_text(), (tmp_path / "a.log.1").read_text()) == ("end", "second")


def test_the_deployments_address_is_recognised_as_a_bootstrap_server(up):
    up()
    address = os.environ["ORDERWIRE_ADDRESS"]
    result = run("sub", "news", "--bootstrap", address)
    assert result.exit_code != 0
    assert f"{address} is the address of `orderwire up`" in result.output
    assert "pass it as --address" in result.output
