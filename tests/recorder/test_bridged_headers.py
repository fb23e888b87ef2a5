"""Only `records.bridged` and the adapters recognise a bridged system."""

import ast
import re
from collections import Counter
from pathlib import Path

import pyarrow as pa
import pytest

from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.source_columns import source_columns
from orderwire.pipeline.sequences.numbering import _Batch
from orderwire.records import bridged
from orderwire.records.records import HEADER, RecordHeader, encode_header

SOURCE = Path(__file__).parents[2] / "src" / "orderwire"
NAMES = "|".join(system.name for system in bridged.SYSTEMS)
KINDS = "|".join(kind for system in bridged.SYSTEMS for kind in system.bridges)
SET_UP = r"cli/(init/plant|init/robot|options/mqtt_login)\.py"
"""Like an adapter's command, each has the options of one adapter."""
EXEMPT = re.compile(rf"records/bridged.py|(recorder|cli/bridge)/({NAMES})\b|{SET_UP}")
TELLTALE = re.compile(
    rf"^({KINDS})$|'({KINDS})'|\b({NAMES})://|(?<![\w-])({NAMES})-\w|{bridged.VIA}"
)
ALLOWED = {
    "records/bags/layout.py": {"ros2"},  # an MCAP profile
    "records/bags/recorder.py": {"ros2"},
    "server/doctor/dds.py": {"dds"},  # the name of a check
    "base/extras.py": {"dds", "mqtt", "ros2"},  # the package's extras
    "records/node_graph.py": {"dds-graph"},  # formats that any adapter may write
    "records/records.py": {"dds-type"},
    "records/schemas/schema.py": {"ros2"},  # a module
}


def telltales(code):
    """Yield the strings and imported names with which code could recognise a system."""
    entries = NAMES.upper().split("|")
    docstrings = set()
    for node in ast.walk(ast.parse(code)):
        match node:
            case ast.Expr(value=ast.Constant()):
                docstrings.add(node.value)
            case ast.Constant(value=str(text) | bytes(text)) if node not in docstrings:
                text = text.decode("latin-1") if isinstance(text, bytes) else text
                if TELLTALE.search(text):
                    yield text
            case ast.alias(name=name) | ast.Attribute(attr=name) if name in entries:
                yield name


def test_no_other_module_recognises_a_system():
    found = {}
    for path in SOURCE.rglob("*.py"):
        name = path.relative_to(SOURCE).as_posix()
        code = path.read_text()
        is_suspect = any(word in code.lower() for word in (*KINDS.split("|"), bridged.VIA))
        if is_suspect and not EXEMPT.match(name):
            found[name] = set(telltales(code)) - ALLOWED.get(name, set())
    assert {name: texts for name, texts in found.items() if texts} == {}


@pytest.mark.parametrize(
    "code",
    [
        'b"mqtt://" in via',
        'kind == "ros2"',
        "rows.where(\"kind = 'dds'\")",
        'headers.get("dds-timestamp")',
        "from orderwire.records.bridged import MQTT",
        "bridged.DDS.number_header",
    ],
)
def test_each_form_of_recognition_is_found(code):
    assert list(telltales(code))


def test_a_new_system_needs_only_an_entry(monkeypatch):
    new = bridged.System(
        name="new",
        title="New",
        bridges=("new",),
        time_header="new-time",
        number_header="new-number",
        key_latches=True,
        empty_deletes=True,
    )
    monkeypatch.setattr(bridged, "SYSTEMS", [*bridged.SYSTEMS, new])
    stamp = 1_800_000_000 * 10**9
    released = {"dds-timestamp": b"%d" % (stamp - 2_000), "dds-sample": b"a" * 32 + b":7"}
    added = {"new-time": b"%d" % (stamp - 1_000), "new-number": b"b" * 32 + b":9"}
    rows = []
    for number, headers in enumerate((released, added), 1):
        own = {HEADER: encode_header(RecordHeader(1, 5, number, "t", "t", "bridge", stamp))}
        pairs = list((own | headers).items())
        rows.append({"topic": "t", "partition": 0, "offset": number, "headers": pairs})
    records = pa.RecordBatch.from_pylist(rows, RECORD)
    stamps = pa.array([stamp, stamp])

    times, publishers, numbers = source_columns(
        records, pa.table({}), stamps, records["timestamp_ms"], None, Kind("struct"), Counter()
    )

    assert [each.value * 1_000 - stamp for each in times] == [-2_000, -1_000]
    assert publishers.to_pylist() == ["a" * 32, "b" * 32]
    assert numbers.to_pylist() == [7, 9]
    series = [each for found in _Batch(records).arrivals() for each in found.series]
    assert [each.kind for each in series].count("publisher") == 2
    assert bridged.publisher_of(added) == b"b" * 32
    assert bridged.latched_writer("t", b"b" * 32, added) == "b" * 32
    assert not bridged.is_latched(None, added)
    assert re.search(bridged.tombstone_pattern(), "dds://a new://b")
    assert not re.search(bridged.tombstone_pattern(), "dds://a")
