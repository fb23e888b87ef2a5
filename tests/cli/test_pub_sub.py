"""`pub`, `sub` and `record` without flags: each adopts its peers' quality of service."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire import (
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    Published,
    Sample,
    SelectiveTotal,
    Topic,
    TransientLocal,
    Unordered,
)
from orderwire.cli.main import main
from orderwire.cli.participant import SamplePrinter
from orderwire.messaging.recording import Recording
from orderwire.messaging.routing.order_keys import order_from_key
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = pytest.mark.network

CAUSAL = DeltaCausal(lifetime_ms=60_000)


@pytest.fixture
def start():
    def run(*arguments):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen([sys.executable, "-m", "orderwire", *arguments], **pipes)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield run


def test_sub_adopts_earlier_later_and_short_lived_writers(start):
    with Participant("ana") as ana:
        ana.writer(Topic("a/state", Fifo(), durability=TransientLocal())).write(b"old")
        sub = start("sub", "a/*", "--json")
        assert json.loads(sub.stdout.readline())["replayed"]
    for order in (CAUSAL, Unordered(), Fifo()):
        with Participant("ben") as ben:
            ben.writer(Topic("a/x", order)).write(order.key.encode())
        assert json.loads(sub.stdout.readline())["data"] == order.key
    pub = start("pub", "a/x", "--key=k", "-H", "unit=°C")
    pub.communicate(b"hi\n")
    assert pub.returncode == 0
    sample = json.loads(sub.stdout.readline())
    assert (sample["data"], sample["key"], sample["headers"]) == ("hi", "k", {"unit": "°C"})
    sub.terminate()
    assert (sub.stdout.read(), sub.wait()) == (b"", 0)


def test_pub_reaches_readers_of_different_orders(start):
    with Participant("ana") as ana, Participant("ben") as ben:
        readers = ana.reader("t", order=CAUSAL), ben.reader("*", order=Unordered())
        sub = start("sub", "t", "--raw")
        assert (
            start("pub", "t", b"\xff\n", "--wait-readers=3", f"--timeout={DEADLINE_S}").wait() == 0
        )
        assert [reader.take(DEADLINE_S).data for reader in readers] == [b"\xff\n"] * 2
    sub.terminate()
    assert sub.stdout.read() == b"\xff\n\n"


@pytest.mark.parametrize(
    ("given", "name"), [("/n", "n"), ("/n", "%/n"), ("hall 1/temp", "hall%201/temp")]
)
def test_pub_takes_the_names_of_ros_2_and_mqtt(given, name):
    with Participant("ana") as ana:
        reader = ana.reader(name, order=Fifo())
        result = CliRunner().invoke(main, ["pub", given, "hi", f"--timeout={DEADLINE_S}"])
        assert result.exit_code == 0, result.stderr
        assert reader.take(DEADLINE_S).data == b"hi"


@pytest.mark.parametrize("command", ["pub", "sub"])
def test_help_lists_everyday_options_first(command):
    text = CliRunner().invoke(main, [command, "--help-all"]).stdout
    options = ["  --json", "  --order", "  --address", "  --zookeeper", "  --gateway"]
    assert sorted(options, key=text.index) == options


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("pub t hi --timeout=0.05", 1, "0 of 1 readers"),
        ("pub t hi --wait-readers=0", 1, "1 messages had no reader"),
        ("pub t hi --durability=persistent", 2, "needs a log"),
        ("pub t hi --partitions=2", 2, "no effect without --durability persistent"),
        ("sub t --start=yesterday", 2, "expected earliest"),
        ("sub t --address=nowhere", 2, "expected HOST:PORT"),
    ],
)
def test_failures_are_reported(arguments, status, message):
    result = CliRunner().invoke(main, arguments)
    assert (result.exit_code, message in result.stderr) == (status, True), result.stderr


def test_record_and_replay_keep_each_order_key_and_header(start, tmp_path):
    file, topics = tmp_path / "out.arrow", (Topic("a", CAUSAL), Topic("b", Unordered()))
    record = start("record", file, "--count=2")
    with Participant("ana") as ana:
        for writer in map(ana.writer, topics):
            writer.wait_matched()
            writer.write(b"x", key=b"k", headers={"h": b"\xff"})
        assert record.wait() == 0
        readers = [ana.reader(topic) for topic in topics]
        assert start("replay", file).wait() == 0
        for sample in (reader.take(DEADLINE_S) for reader in readers):
            assert (sample.data, sample.key, sample.headers) == (b"x", b"k", {"h": b"\xff"})


def test_sub_and_record_leave_out_excluded_topics(start, tmp_path):
    file, options = tmp_path / "out.arrow", ("--exclude=a/log/#", "--exclude=/a/b", "--count=1")
    record, sub = start("record", file, *options), start("sub", "a/#", "--raw", *options)
    with Participant("ana") as ana:
        writers = [ana.writer(Topic(name, Fifo())) for name in ("a/log/x", "a/b", "a/c")]
        for writer in writers:
            writer.wait_matched(2)
        for writer in writers:
            writer.write(writer.topic.name.encode())
            writer.flush()
        assert (sub.stdout.read(), sub.wait(), record.wait()) == (b"a/c\n", 0, 0)
    assert Recording(file).table["topic"].to_pylist() == ["a/c"]


def test_a_version_3_recording_opens():
    recording = Recording(Path(__file__).parents[1] / "compat" / "recording-3.arrow")
    assert list(recording.orders.values()) == [CAUSAL, Fifo()]
    assert recording.table["headers"].to_pylist() == [[("h", b"v")]] * 2


@pytest.mark.parametrize(("as_json", "raw"), [(False, False), (False, True), (True, False)])
def test_a_terminal_receives_no_control_characters(as_json, raw, capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    text = "é\x1b]0;title\x07\x9b2J\r\n\x7f\u202e"
    sample = Sample("t", text.encode(), text, 0, 1, 1, 1, key=text.encode())
    SamplePrinter(asyncio.Event(), None, as_json=as_json, raw=raw)(sample)
    line = capsys.readouterr().out.removesuffix("\n")
    assert line.isprintable()
    assert r"é\u001b]0;title" in line
    assert not as_json or json.loads(line)["data"] == text


@pytest.mark.parametrize(
    "order",
    [
        Fifo(lifetime_ms=1.001, domain="/a(b)=,"),
        DeltaCausal(lifetime_ms=250, clock_error_ms=0.3, tag_bytes_max=200),
        Published(algorithm="kshemkalyani-singhal"),
        Published(algorithm="rodrigues-deadline", lifetime_ms=100),
        SelectiveTotal(group="a/b"),
    ],
)
def test_an_order_is_rebuilt_from_its_key(order):
    assert order_from_key(order.key) == order


@pytest.mark.parametrize("key", ["", "fifo()", "fifo(x=1)", "new(epsilon_ns=0)"])
def test_an_unknown_key_is_refused(key):
    with pytest.raises(LocalProtocolError):
        order_from_key(key)


def test_pub_and_sub_accept_the_kafka_name_of_a_stored_topic(tmp_path):
    with BrokerProcess.start(tmp_path, tied=True) as broker:

        def run(arguments):
            result = CliRunner().invoke(main, f"{arguments} --brokers={broker.address}")
            assert result.exit_code == 0, result.stderr
            return result.stdout

        for arguments in ("shop/orders 1", "shop.orders 2", "file.txt 3"):
            run(f"pub {arguments} --durability=persistent")
        run("pub /shop/orders 4 --durability=persistent")
        assert run("sub /shop/* --start=earliest --count=3 --raw") == "1\n2\n4\n"
        assert run("sub shop.orders --start=earliest --count=2 --raw") == "1\n2\n"
        assert (
            json.loads(run("sub file.txt --start=earliest --count=1 --json"))["topic"] == "file.txt"
        )
