"""ROS 2 messages that were logged without their definition, or with a wrong one."""

import struct

import pytest
from bag_harness import HUMBLE_RANGE, JAZZY_RANGE
from loopback import free_members

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.pipeline import OptionError
from orderwire.sync import Participant

NAME = "acme/msg/Battery"
UNDEFINED = Schema(NAME, "cdr")
CDR = b"\0\1\0\0"
BATTERY = CDR + struct.pack("<fi", 12.5, 7)


def log(table, schema, *payloads, prefix=None):
    """Write as a bridge does."""
    name = f"{prefix}/battery" if prefix else table.topic
    with Participant("bridge", members=free_members("bridge"), brokers=table.servers) as bridge:
        writer = bridge.writer(Topic(name, Fifo(), durability=Persistent(), schema=schema))
        for payload in payloads:
            writer.write(payload, key="a", headers={"orderwire-prefix": prefix} if prefix else {})
        writer.flush()


def definitions(folder):
    folder.mkdir(parents=True)
    (folder / "Cell.msg").write_text("int32 cycles\n")
    (file := folder / "Battery.msg").write_text("float32 volts  # V\nCell cell\n")
    return file


@pytest.mark.parametrize("option", ["types", "schema_file"])
def test_a_definition_is_supplied_after_logging(table, tmp_path, option):
    log(table, UNDEFINED, BATTERY)
    assert table.ingest() == (0, 1)
    assert "--types" in table.reasons()[0]
    definitions(tmp_path / "src/acme/msg")
    given = tmp_path / "src" if option == "types" else definitions(tmp_path / "my files")
    assert table.ingest(retry_dead_letters=True, **{option: given}) == (1, 0)
    assert (table.column("volts"), table.column("cell")) == ([12.5], [{"cycles": 7}])
    assert (table.column("_type_name"), table.reasons()) == ([NAME], [])


@pytest.mark.spark
@pytest.mark.parametrize(("per", "name"), [("topic", "battery"), ("type", "acme.msg.Battery")])
def test_the_command_retries_the_dead_letters_of_a_fleet(table, spark, tmp_path, per, name):
    log(table, UNDEFINED, BATTERY, prefix=(robot := f"{table.topic}/r1"))
    options = "--topic", f"{table.topic}/*/battery", "--table-per", per
    table.command(spark, *options)
    assert table.lake.rows(f"{name}_dead_letters") == 1
    file = definitions(tmp_path / "acme/msg")
    table.command(spark, *options, "--types", str(file), "--retry-dead-letters")
    rows = table.lake.read_arrow(name).select(["volts", "_robot"]).to_pylist()
    assert rows == [{"volts": 12.5, "_robot": robot}]
    assert table.lake.rows(f"{name}_dead_letters") == 0


def test_a_supplied_definition_replaces_a_wrong_one_of_the_same_size(table, tmp_path):
    log(table, Schema(NAME, "cdr", "ros2msg", b"int32 volts\nint32 cycles"), BATTERY)
    assert table.ingest(types=[definitions(tmp_path / "acme/msg")]) == (1, 0)
    assert table.column("volts") == [12.5]


def test_the_logged_definition_decodes_what_the_supplied_one_does_not(table, tmp_path):
    older = CDR + struct.pack("<f", 3)
    log(table, Schema(NAME, "cdr", "ros2msg", b"float32 volts"), older, BATTERY, CDR, older)
    assert table.ingest(types=definitions(tmp_path / "acme/msg")) == (3, 1)
    assert table.column("volts") == [3, 12.5, 3]
    assert table.column("cell") == [None, {"cycles": 7}, None]
    assert "--types" in table.reasons()[0]


def test_a_standard_type_of_another_release_needs_no_option(table):
    jazzy = Schema.from_ros2("sensor_msgs/msg/Range")
    log(table, jazzy, HUMBLE_RANGE, JAZZY_RANGE)
    assert table.ingest() == (2, 0)
    sent = jazzy.decode(JAZZY_RANGE)
    assert table.column("range") == [sent["range"]] * 2
    assert table.column("variance") == [None, sent["variance"]]


def test_a_folders_own_type_does_not_replace_a_standard_one_of_its_name(table, tmp_path):
    definitions(tmp_path / "acme").with_name("Int32.msg").write_text("float32 data")
    log(table, Schema.from_ros2("std_msgs/msg/Int32"), CDR + struct.pack("<i", 7))
    table.ingest(types=tmp_path / "acme")
    assert table.column("data") == [7]


def test_a_msg_file_describes_unframed_records(table, tmp_path):
    table.ingest(BATTERY, schema_file=definitions(tmp_path / "acme/msg"), unframed=True)
    assert (table.column("volts"), table.column("_type_name")) == ([12.5], [NAME])


def test_unusable_files_are_named(table, tmp_path, caplog):
    with pytest.raises(OptionError, match=r"missing is not a \.msg"):
        table.ingest(types=tmp_path / "missing")
    (file := definitions(tmp_path / "acme/msg")).write_text("float32\n")
    log(table, UNDEFINED, BATTERY)
    assert table.ingest(types=tmp_path / "acme") == (0, 1)
    assert f"cannot use {file}" in caplog.text
