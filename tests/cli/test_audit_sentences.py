"""`orderwire audit` prints violations as sentences, with the members' names."""

import json

import pytest
from click.testing import CliRunner

from orderwire.audit.replicated.audit import CountedFindings, conclude
from orderwire.audit.sentences import describe, member_names
from orderwire.cli.audit import command
from orderwire.cli.audit.replication import print_history
from orderwire.trace import Event, EventKind
from orderwire.trace.reader import write_trace

SETTINGS = json.dumps({"algorithm": "jang-delta", "members": 3})


def timeline(process, *steps, start_ns=0):
    """Return a member's events. A step is (time, kind, source, further fields)."""
    steps = (start_ns, "start", -1, {"detail": SETTINGS}), *steps, (start_ns + 9, "end", -1, {})
    return [
        Event(
            run_id="chat",
            process=process,
            position=position,
            source=source,
            kind=EventKind(kind),
            time_ns=time,
            clock_ns=time,
            **({"number": 0, "stamp_ns": 1 + source} if source >= 0 else {}) | fields,
        )
        for position, (time, kind, source, fields) in enumerate(steps)
    ]


MEMBERS = {
    "ana": timeline(0, (1, "send", 0, {"destinations": b"\6"})),
    "ben": timeline(1, (2, "deliver", 0, {}), (3, "send", 1, {"destinations": b"\4"})),
    "carl": timeline(2, (4, "deliver", 1, {}), (5, "deliver", 0, {})),
}


def audited(source, *options):
    result = CliRunner().invoke(command, [str(source), *options], catch_exceptions=False)
    assert result.exit_code == 1, result.output
    return " ".join(result.stdout.split())


def test_members_are_named_after_their_files(tmp_path):
    for name, events in MEMBERS.items():
        write_trace(tmp_path / f"{name}.arrow", events)
    assert (
        "O1 (causal order): carl delivered message 0 of ana after message 0 of ben, "
        "which was sent later (process 2, position 2)"
    ) in audited(tmp_path)
    (order,) = (c for c in json.loads(audited(tmp_path, "--json"))["checks"] if c["id"] == "O1")
    assert order["examples"][0].items() >= {"process": 2, "witness_source": 1}.items()


def test_a_file_of_several_members_names_none(tmp_path):
    write_trace(tmp_path / "all.arrow", [each for events in MEMBERS.values() for each in events])
    assert "process 2 delivered message 0 of process 0 after" in audited(tmp_path)


def test_large_files_are_not_read_again_for_their_names(tmp_path, monkeypatch):
    for name, events in MEMBERS.items():
        write_trace(tmp_path / f"{name}.arrow", events)
    monkeypatch.setattr("orderwire.audit.sentences.FILE_BYTES_MAX", 1)
    assert "process 2 delivered message 0 of process 0 after" in audited(tmp_path)


def test_a_reused_id_has_the_name_of_its_holder_at_the_time(tmp_path):
    write_trace(tmp_path / "zoe.arrow", timeline(0))
    write_trace(tmp_path / "ana.arrow", timeline(0, start_ns=100))
    names = member_names(tmp_path)["chat"]
    row = {"check": "C1", "kind": "missing", "process": 1, "source": 0}
    assert "message 3 of zoe" in describe(row | {"number": 3}, names)
    assert "message 3 of ana" in describe(row | {"number": 3 + 2**32}, names)
    swapped = row | {"process": 0, "source": 1, "number": 3}
    assert describe(swapped, names).startswith("zoe or ana neither delivered")


@pytest.mark.parametrize(
    ("row", "sentence"),
    [
        (
            {"check": "T1", "kind": "order", "process": 0, "source": 1, "number": 4}
            | {"witness_source": 0, "witness_number": 2, "detail": {"other": 1, "late": 3}},
            "ana delivered message 4 of ben after message 2 of ana, but ben delivered them in the "
            "opposite order (process 0, other 1, late 3)",
        ),
        (
            {"check": "D1", "kind": "missing", "process": 0, "source": 1},
            "ana did not list the live peer ben (process 0)",
        ),
        (
            {"check": "W1", "kind": "new-kind", "process": 1, "position": 7, "number": 2},
            "new-kind at ben (process 1, position 7, number 2)",
        ),
    ],
)
def test_other_checks(row, sentence):
    assert describe(row, {0: ["ana"], 1: ["ben"]}) == sentence


def test_a_violation_of_replication(capsys):
    found = CountedFindings("run", "orders", 2, "I1", 5, True, 1, ["offset 3 was lost"], [])
    print_history(conclude([found]))
    assert "): orders-2 of run: offset 3 was lost" in " ".join(capsys.readouterr().out.split())
