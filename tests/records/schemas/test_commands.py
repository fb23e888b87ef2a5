"""`pub`, `sub` and `topic read` with schemas."""

import json

from bag_harness import TEXT
from click.testing import CliRunner
from google.protobuf.type_pb2 import Field
from polling import DEADLINE_S
from snippets import Snippet, run_in_shell, section, snippets

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.sync import Participant


def test_sub_decodes_what_it_can(ana, start):
    process = start("sub", "t", "--count=3", "--json")
    writer = ana.writer(Topic("t", Fifo(), schema=TEXT))
    writer.wait_matched(1, DEADLINE_S)
    writer.write_many([TEXT.encode({"data": "é"}), b"bad", b"bad"])
    output, errors = process.communicate()
    good, bad, _ = map(json.loads, output.splitlines())
    assert good["value"] == {"data": "é"}
    assert good["schema"] == {"name": TEXT.name, "encoding": "cdr"}
    assert (bad["data"], "value" in bad) == ("bad", False)
    assert errors.count(b"not a valid 'std_msgs/msg/String'") == 1


def test_pub_encodes_json_and_stops_at_a_wrong_value(ana, start, tmp_path):
    (file := tmp_path / "field.desc").write_bytes(Schema.from_protobuf(Field).definition)
    reader = ana.reader(Topic("t", Fifo(), type=Field))
    options = "--type=google.protobuf.Field", f"--schema={file}"
    process = start("pub", "t", *options, '{"number": 7}', '{"numbre": 7}')
    assert b"line 2 of the arguments" in process.communicate()[1]
    assert (process.returncode, reader.take(DEADLINE_S).data) == (2, Field(number=7))


def test_topic_read_prints_binary_messages_as_json_lines(log, name):
    with Participant("ana", brokers=log) as ana:
        writer = ana.writer(Topic(name, Fifo(), schema=TEXT, durability=Persistent()))
        writer.write(payload := TEXT.encode({"data": "a"}))
    command = ["topic", "read", name, f"--bootstrap={log}"]
    assert CliRunner().invoke(main, command).stdout_bytes == b'{"data":"a"}\n'
    assert CliRunner().invoke(main, [*command, "--raw"]).stdout_bytes == payload


def test_the_guide_works_as_written(tmp_path):
    activate = Snippet("sh", "", ". .venv/bin/activate\n", "")
    program, run = snippets(section("docs/guides/python.md", "Schemas"))
    run_in_shell([activate, program, run], tmp_path)
