"""`orderwire audit --engine spark` on other systems' logs, compared with the local engine."""

from contextlib import nullcontext
from pathlib import Path
from random import Random

import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from orderwire.cli.main import main
from orderwire.pipeline.analysis.audit import external
from orderwire.pipeline.spark import session

pytestmark = pytest.mark.spark


def events(rng):
    flying, names = [], [f"p {at}/é" for at in range(5)]
    for at in range(600):
        if flying and rng.random() < 0.7:
            process, message = flying[rng.randrange(len(flying))]
            if rng.random() < 0.98:
                flying.remove((process, message))
            yield at, process, "deliver", message, None
        else:
            receivers = rng.sample(names, 3)
            flying += [(name, f"m{at}") for name in receivers]
            yield at, rng.choice(names), "send", f"m{at}", ";".join(receivers)


def audit(engine, *options):
    arguments = ["audit", "log", "--order=causal", "--order=total", f"--engine={engine}", *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.mark.parametrize(
    ("seed", "options"),
    [
        (0, {"format": "parquet", "partitionBy": "process"}),
        (1, {"format": "json", "partitionBy": "event"}),
        (2, {"format": "csv", "compression": "gzip", "header": True}),
    ],
)
def test_sparks_own_outputs_give_the_same_findings(spark, seed, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    schema = "time long, process string, event string, message string, destinations string"
    rows = spark.createDataFrame(list(events(Random(seed))), schema)
    rows.repartition(3).write.save(str(tmp_path / "log"), **options)
    found = []
    for engine in ("local", "spark"):
        result = audit(
            engine, "--json", f"--violations={engine}", *[f"--report={engine}.html"] * (not seed)
        )
        assert result.exit_code == 1, result.output
        found.append((result.stdout, pq.read_table(engine).to_pylist()))
    assert found[0] == found[1]
    assert '"rows":600' in found[0][0]
    assert {row["check"] for row in found[0][1]} == {"C1", "O1", "O2", "T1", "T2"}
    if not seed:
        assert Path("spark.html").read_text(encoding="utf-8").count("<svg") == 9
        Path("log/more.csv").write_text("process,event,message\na,ack,1")
        refused = audit("spark")
        assert (refused.exit_code, "log/more.csv, line 2: event 'ack'" in refused.stderr) == (
            2,
            True,
        )


def test_a_large_log_is_split(spark, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    for name, value in {"PIECE_ROWS": 190, "PIECE_BYTES": 5_000, "SPLIT_BYTES_MIN": 0}.items():
        monkeypatch.setattr(external, name, value)
    lines = [",".join(str(it or "") for it in (1 + at, *rest)) for at, *rest in events(Random(0))]
    Path("log").mkdir()
    Path("log/a.csv").write_text("\n".join(["time,process,event,message,destinations", *lines]))
    caplog.set_level("DEBUG", "orderwire.pipeline.analysis.audit")
    found = [
        (audit(engine, "--json", f"--violations={engine}").stdout, pq.read_table(engine))
        for engine in ("local", "spark")
    ]
    assert found[0] == found[1]
    assert ("largest task" in caplog.text, "in one task" in caplog.text) == (True, False)
    Path("log/more.csv").write_text("time,process,event,message\n1,a,ack,1")
    assert "log/more.csv, line 2: event 'ack'" in audit("spark").stderr
