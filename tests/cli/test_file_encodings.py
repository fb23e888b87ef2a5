"""Configuration files give the same result however an editor saved them."""

import click
import pytest
from click.testing import CliRunner

from orderwire.base import LocalProtocolError
from orderwire.cli.main import main
from orderwire.cli.options.broker_security import SecurityOptions
from orderwire.cli.options.client_config import read_properties
from orderwire.cli.options.zookeeper import ZookeeperOptions
from orderwire.demo.script import ScriptError, read_text
from orderwire.messaging.recording import Recording, RecordingError


def options(kind, **given):
    return kind(**dict.fromkeys(kind.__struct_fields__) | given)


def users(path):
    return options(SecurityOptions, users=path).accounts()


def zookeeper_user(path):
    return options(ZookeeperOptions, zookeeper_user=path).access().digest


READERS = [
    (users, "zoé=secret", {"zoé": "secret"}),
    (zookeeper_user, "zoé:secret", "zoé:secret"),
    (
        lambda path: read_properties(None, click.Option(["--c"]), path),
        "client.id=zoé",
        {"client.id": "zoé"},
    ),
]


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").touch(0o600)
    return tmp_path / "file"


@pytest.mark.parametrize(("read", "line", "wanted"), READERS)
def test_marked_encodings_are_read_and_others_refused(read, line, wanted, path):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        path.write_bytes(f"{line}\r\n".encode(encoding))
        assert read(path) == wanted
    path.write_bytes(f"{line}\r\n".encode("cp1252"))
    with pytest.raises((click.UsageError, LocalProtocolError), match=r"file, line 1: byte 0xe9"):
        read(path)


def test_an_invalid_byte_of_utf_16_is_found_in_its_line(path):
    path.write_bytes("a=\u0a0a\nb=\ud800c\n".encode("utf-16", "surrogatepass"))
    with pytest.raises(click.UsageError, match="file, line 2: byte"):
        users(path)


def test_spaces_do_not_become_part_of_a_user_name(path):
    path.write_text("alice = secret\n")
    with pytest.raises(click.UsageError, match="'alice ' has surrounding spaces"):
        users(path)


def test_texts_are_decoded_or_refused(path):
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_bytes("CHAPTER I\n“a”".encode(encoding))
        assert read_text(path) == "CHAPTER I\n“a”".encode()
    path.write_bytes("“a”".encode("cp1252"))
    with pytest.raises(ScriptError, match="save the file as UTF-8"):
        read_text(path)
    result = CliRunner().invoke(main, ["count", "t@127.0.0.1:0", "--file", str(path)])
    assert (result.exit_code, "save the file as UTF-8" in result.stderr) == (2, True)


def test_empty_recording_is_refused(path):
    with pytest.raises(RecordingError, match="file"):
        Recording(path)
