"""One class and one table entry add a format to the ingest, the source and the command line."""

import json
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import fields
from inspect import signature

import numpy as np
import pyarrow as pa
import pytest
from click.testing import CliRunner
from lake_harness.frames import produce
from lake_harness.inline_spark import inline_spark

from orderwire.cli.main import main
from orderwire.pipeline import Lake, OptionError, TopicSource, ingest_fleet, ingest_table
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats import FORMATS, NO_DECLARED_FIELDS, FormatEntry
from orderwire.pipeline.decoding.formats.fixed import Expanded, FixedColumns
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.ingestion.builtin import ingest
from orderwire.pipeline.ingestion.options import IngestOptions


class Words(FixedColumns):
    """A row per word."""

    columns = kinds.struct_of([("word", kinds.Kind("string"))])

    def expand(self, records):
        lines = [value.split() for value in records["value"].to_pylist()]
        rows = [{"word": word} for line in lines for word in line]
        return Expanded(
            values=pa.array(rows, kinds.arrow_type(self.columns)),
            records=np.repeat(range(len(lines)), [len(line) for line in lines]),
            lossy=[],
            reasons={at: "no words" for at, line in enumerate(lines) if not line},
        )


@pytest.fixture
def command(servers, topic, tmp_path, monkeypatch):
    """Add the format, and return a function that runs `orderwire ingest` with it."""
    entry = FormatEntry(f"{__name__}:Words", restrictions=(NO_DECLARED_FIELDS,))
    monkeypatch.setitem(FORMATS, "words", entry)
    monkeypatch.setattr("orderwire.cli.ingest.session", lambda *_: nullcontext(inline_spark()))
    given = ["ingest", f"--bootstrap={servers}", f"--topic={topic}", f"--lake={tmp_path}"]
    return lambda *more: CliRunner().invoke(main, [*given, "--format=words", *more])


def ingest_words(servers, topic, lake, **options):
    options |= {"topics": topic, "table": "t", "payload_format": "words"}
    return ingest_table(inline_spark(), TopicSource(bootstrap=servers), lake, **options)


def words(rows):
    return [(row["_offset"], row["word"]) for row in rows.to_pylist()]


def test_a_new_format_gives_the_same_rows_everywhere(servers, topic, load, command, tmp_path):
    produce(servers, topic, b"to be", b"or", b" ")
    expected = [(0, "to"), (0, "be"), (1, "or")]
    lake = Lake(tmp_path)

    ingest_words(servers, topic, lake)
    assert words(lake.read_arrow("t")) == expected
    assert lake.read_arrow("t_dead_letters")["reason"].to_pylist() == ["no words"]

    frame = load(topic, decode="words").read()
    assert words(frame) == [*expected, (2, None)]
    assert frame["_error"][-1].as_py() == "no words"

    assert json.loads(command("--json").stdout)["added"] == {topic: 3, f"{topic}_dead_letters": 1}
    assert words(lake.read_arrow(topic)) == expected


def test_its_options_are_checked_everywhere(servers, topic, load, command, tmp_path):
    for option in ("declared_only", "upsert"):
        with pytest.raises(OptionError, match="words has fixed columns"):
            ingest_words(servers, topic, Lake(tmp_path), **{option: True})
    with pytest.raises(OptionError, match="decode=words has fixed columns; omit declaredOnly"):
        load(topic, decode="words", declaredOnly=True)
    refused = command("--declared-only")
    assert refused.exit_code == 2
    assert "--format words has fixed columns; omit --declared-only" in refused.stderr


def test_every_argument_of_an_ingest_is_an_option():
    """They are taken by name, so any other argument would be ignored."""
    options = {each.name for each in (*fields(IngestOptions), *fields(PayloadOptions))}
    for function in (ingest, ingest_table, ingest_fleet):
        assert signature(function).parameters.keys() - options == {"spark", "lake"}


def test_the_command_checks_a_format_without_importing_it():
    program = """
import sys
from orderwire.cli.ingest import check_options, command
given = ["--bootstrap=127.0.0.1:0", "--topic=t", "--format=sparkplug"]
check_options(command.make_context("ingest", given))
assert not {"pyarrow", "pyspark", "google.protobuf"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
