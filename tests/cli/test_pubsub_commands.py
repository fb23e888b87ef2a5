"""`participant`, `record` and `replay` with pipes, signals and mismatched peers."""

import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Sample, Topic, Unordered
from orderwire.cli.main import main
from orderwire.messaging.discovery import discovering
from orderwire.messaging.recording import Recording, RecordingWriter
from orderwire.sync import Participant

pytestmark = pytest.mark.network


@pytest.fixture
def members():
    return free_members("ana", "cli")


@pytest.fixture
def ana(members):
    with Participant("ana", members=members) as participant:
        yield participant
        participant.close(linger_s=0)


@pytest.fixture
def start(members):
    static = tuple(f"--member={name}={address}" for name, address in members.items())
    with ExitStack() as stack:

        def run(*arguments, group=static):
            command = [sys.executable, "-m", "orderwire", *arguments, "--me=cli", "--order=fifo"]
            pipe = subprocess.PIPE
            process = subprocess.Popen([*command, *group], stdin=pipe, stdout=pipe, stderr=pipe)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield run


@pytest.mark.parametrize(
    ("option", "given", "payloads", "error"),
    [
        ("--input-format=lines", b"\xef\xbb\xbfa\r\nb\r\r\n\xff", [b"a", b"b\r", b"\xff"], b""),
        ("--input-format=lines", "a\n".encode("utf-16"), [], b"UTF-16"),
        ("--lifetime-ms=60000", b"1\n2\n" * 600, [b"1", b"2"] * 600, b""),
        (
            "--input-format=json",
            b'{"topic":"t","data":"a\\n"}\n\n{"data_base64":"/wo="}\n{"counters":{}}\n{"dat":1}',
            [b"a\n", b"\xff\n"],
            b"line 5 of standard input",
        ),
    ],
    ids=["windows", "utf-16", "paced", "json"],
)
def test_standard_input(ana, start, option, given, payloads, error):
    reader = ana.reader("t", order=Fifo(lifetime_ms=60_000 if "lifetime" in option else None))
    process = start("participant", "--write=t", "--wait-readers=1", option)
    _, stderr = process.communicate(given)
    assert process.returncode == (2 if error else 0), stderr
    assert error in stderr
    reader.close()
    assert [sample.data for sample in reader] == payloads


def test_a_closed_pipe_ends_the_command_quietly(ana, start):
    process = start("participant", "--read=t", "--json")
    process.stdout.close()
    writer = ana.writer(Topic("t", Fifo()))
    writer.wait_matched()
    writer.write(b"")
    assert b"Broken" not in process.stderr.read()
    assert process.wait() == 0


def test_one_signal_interrupts_joining(start):
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        group = [f"--bootstrap=127.0.0.1:{unresponsive.getsockname()[1]}"]
        process = start("participant", "--read=t", group=group)
        with unresponsive.accept()[0]:
            process.send_signal(signal.SIGTERM)
            assert b"interrupted while joining" in process.communicate()[1]
    assert process.returncode == 1


def test_a_remote_bootstrap_server_needs_listen(monkeypatch, members):
    monkeypatch.setattr(discovering, "is_bindable", lambda host: False)
    arguments = ["participant", "--me=a", "--read=t", "--insecure", f"--bootstrap={members['ana']}"]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 2
    assert "give --listen" in result.output


def test_record_names_incompatible_writers_and_saves_each_sample_once(ana, start, tmp_path):
    file = str(tmp_path / "out.arrow")
    process = start("record", file, "--read=a/*", "--read=*/x", "--count=3")
    ana.writer(Topic("a/other", Unordered()))
    assert any(b"ana writes 'a/other' as Unordered" in line for line in process.stderr)
    both, second = (ana.writer(Topic(name, Fifo())) for name in ("a/x", "b/x"))
    both.wait_matched(2)
    second.wait_matched()
    both.write_many([b"1", b"2"])
    second.write(b"3")
    assert process.wait() == 0
    assert Recording(file).table["data"].to_pylist() == [b"1", b"2", b"3"]


def test_replay_with_a_topic_that_has_no_reader(ana, start, tmp_path):
    file = tmp_path / "in.arrow"
    with RecordingWriter(file, Fifo()) as recorder:
        for topic in ("a/x", "b/x"):
            recorder.add(Sample(topic, b"data", "ben", 0, 1, 1, 1))
    reader = ana.reader("a/*", order=Fifo())
    assert start("replay", file, "--topic=a/*").wait() == 0
    assert reader.take(DEADLINE_S).topic == "a/x"
    waiting = start("replay", file)
    assert any(b"waiting for readers of b/x" in line for line in waiting.stderr)
    waiting.terminate()
    assert waiting.wait() == 1
    assert start("replay", file, "--wait-readers=0").wait() == 0
