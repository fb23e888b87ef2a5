"""The file with the definitions that have arrived after their writers."""

import pytest

from orderwire import Schema
from orderwire.recorder.dds.definitions.learned import FILE, LearnedTypes
from orderwire.recorder.report import Report

VERSION_1 = (
    '{"version":1,"definitions":{"RIHS01_5a":{"name":"a/msg/B","encoding":"cdr",'
    '"schema_encoding":"ros2msg","definition":"Ym9vbCB4"}},"unlogged":["RIHS01_5a"],'
    '"crc32":2118492949}'
)


def opened(folder, text):
    (folder / FILE).write_text(text)
    learned = LearnedTypes(Report())
    learned.open(folder)
    return learned


def test_version_1_is_read(tmp_path):
    expected = Schema("a/msg/B", "cdr", "ros2msg", b"bool x")
    assert opened(tmp_path, VERSION_1).get("RIHS01_5a") == expected


@pytest.mark.parametrize("text", ["", VERSION_1[:60], VERSION_1.replace("CB4", "CB5")])
def test_a_damaged_file_is_ignored_with_a_warning(tmp_path, text, caplog):
    assert opened(tmp_path, text).get("RIHS01_5a") is None
    assert FILE in caplog.text
