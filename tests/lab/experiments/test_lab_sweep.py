"""The lab on real Spark: resume, isolation, the same table twice, executors elsewhere."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
import venv
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import msgspec
import psutil
import pyarrow.parquet as pq
import pyspark
import pytest
from click.testing import CliRunner
from polling import DEADLINE_S, NEVER_S, Poller
from process_state import is_running
from pyspark.sql import SparkSession
from sweeps import swept

from orderwire.pipeline.spark import session
from orderwire.pipeline.spark.shipping import SHIPPED
from orderwire_lab.commands.lab import command
from orderwire_lab.experiments.config import Config, SweepRow, run_spec
from orderwire_lab.experiments.experiment import read_experiment
from orderwire_lab.experiments.runs import CALIBRATION, ROWS, run
from orderwire_lab.experiments.sweep import (
    SweepResult,
    SweepWork,
    results,
    run_apart,
    sweep,
)

pytestmark = pytest.mark.spark

TINY = """
name = "tiny"
title = "Tiny"
paper = "none"
grid = { lifetime_ms = [50, 0] }
base = { members = 3, fan_out = 1 }
full = { messages = 40, warm_up = 10, seeds = 2 }
quick = { messages = 20, warm_up = 0, seeds = 1 }
series = [{ label = "J", algorithm = "jang-delta" }, { label = "F", algorithm = "fixed-delay" }]
picture = { x = "lifetime_ms", x_label = "Δ", panels = ["control_bytes"] }
"""


def test_failures_are_rows_and_good_rows_are_not_run_again(
    spark: SparkSession, tmp_path: Path
) -> None:
    def act(spec: str) -> str:
        if spec == "raise":
            raise ValueError("no good")
        if spec == "exit":
            os._exit(3)
        if spec == "hang":
            time.sleep(NEVER_S)
        return spec + "!"

    names = ("good", "raise", "exit", "hang")
    work = [SweepWork(key=name, spec=name, replay=f"again {name}") for name in names]
    found = [
        *sweep(spark, work[:3], act, tmp_path, limit_s=DEADLINE_S),
        *sweep(spark, work[3:], act, tmp_path, limit_s=0.2),
    ]
    assert [each.status for each in found] == ["ok", "failed", "crashed", "timeout"]
    assert [each.replay for each in found] == [f"again {name}" for name in names]
    assert found[0].result == "good!"
    assert "no good" in found[1].error
    told: list[str] = []
    again = sweep(
        spark, work[:2], lambda spec: "mended", tmp_path, limit_s=DEADLINE_S, tell=told.append
    )
    assert [each.result for each in again] == ["good!", "mended"]
    assert told[0] == "1 of 2 rows are done already"
    assert len(results(tmp_path)) == 4


def test_run_apart_reports_the_fatal_signal() -> None:
    found: SweepResult = run_apart(lambda spec: str(os.kill(os.getpid(), 9)), "k", "s", DEADLINE_S)
    assert (found.status, found.error) == ("crashed", "the process ended by signal 9")


def test_two_runs_give_the_same_table_and_a_replay_line_reproduces(
    spark: SparkSession, tmp_path: Path
) -> None:
    file = tmp_path / "tiny.toml"
    file.write_text(TINY)
    experiment = read_experiment(TINY.encode(), "tiny")
    one, two = (
        run(spark, experiment, tmp_path / name, quick=True, called=str(file)) for name in "ab"
    )
    assert one.rows == two.rows
    assert {Path(path).suffix for path in one.files} == {".parquet", ".svg", ".png"}
    (failed,) = one.failed  # A fixed delay needs a lifetime.
    line = shlex.split(failed["replay"])
    assert line[:2] == ["orderwire", "lab"]
    told = CliRunner().invoke(command, line[2:])
    assert isinstance(told.exception, ValueError)
    assert str(told.exception) in failed["error"]

    plotted = CliRunner().invoke(
        command, ["plot", str(file), "--quick", "--folder", str(tmp_path / "a"), "--json"]
    )
    (figure,) = json.loads(plotted.stdout)["figures"]
    assert {"figure", "quick", "rows", "claims", "files"} <= set(figure)
    assert figure["quick"] is True
    assert len(figure["rows"]) == 3


def test_a_calibration_is_kept_and_a_charged_run_replays(
    spark: SparkSession, tmp_path: Path
) -> None:
    file = tmp_path / "charged.toml"
    text = TINY.replace('name = "tiny"', 'name = "charged"').replace("[50, 0]", "[0]")
    text = text.replace("fan_out = 1 }", "fan_out = 1, cpu_factor = 3, uplink_mbit = 10 }")
    file.write_text(text)
    experiment = read_experiment(text.encode(), "charged")
    first = run(spark, experiment, tmp_path, quick=True, called=str(file))
    parts = {path: path.read_bytes() for path in tmp_path.glob(f"charged/{CALIBRATION}/*")}
    assert parts
    for path in tmp_path.glob(f"charged/{ROWS}/*"):
        path.unlink()
    again = run(spark, experiment, tmp_path, quick=True, called=str(file))
    assert again.rows == first.rows  # What was measured is not measured again.
    assert {path: path.read_bytes() for path in parts} == parts
    (row,) = first.rows
    assert row["charged_send_us"] > 0
    assert row["delivery_ms"] > 50
    (kept,) = (each for each in results(tmp_path / "charged" / ROWS) if each.status == "ok")
    line = shlex.split(kept.replay)
    assert line[:2] == ["orderwire", "lab"]
    told = CliRunner().invoke(command, line[2:])
    assert json.loads(told.stdout) == json.loads(kept.result)


LONG = """
name = "long"
title = "Long enough to be killed"
paper = "none"
grid = { loss = [0.0, 0.01, 0.02, 0.03, 0.04] }
base = { members = 8, fan_out = 3 }
full = { messages = 800, warm_up = 0, seeds = 1 }
quick = { messages = 800, warm_up = 0, seeds = 1 }
series = [{ label = "J", algorithm = "jang-delta" }]
picture = { x = "loss", x_label = "loss", panels = ["control_bytes"] }
"""


@pytest.mark.parametrize("how", [signal.SIGKILL, *swept([signal.SIGINT])])
def test_a_stopped_sweep_resumes_and_leaves_no_process(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: signal.Signals
) -> None:
    file = tmp_path / "long.toml"
    file.write_text(LONG)
    line = [sys.executable, "-m", "orderwire", "lab", "run", str(file)]
    line += ["--folder", str(tmp_path), "--master", "local[1]", "--json"]
    stopped = subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    parts = tmp_path / "long" / ROWS
    try:
        _until(lambda: len(list(parts.glob("part-*.parquet"))) >= 2)
        started = _descendants(stopped.pid)
        assert len(started) >= 3  # Spark, the daemon of its workers, a worker, a row.
        stopped.send_signal(how)
        assert stopped.wait(DEADLINE_S) == (130 if how == signal.SIGINT else -how)
    finally:
        stopped.kill()
        stopped.wait()
    _until(lambda: not any(is_running(pid) for pid in started))
    done = len(results(parts))
    assert 2 <= done < 5
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    again = CliRunner().invoke(command, line[4:], catch_exceptions=False)
    assert again.exit_code == 0, again.output
    assert f"{done} of 5 rows are done already" in again.stderr
    (figure,) = json.loads(again.stdout)["figures"]
    assert (len(figure["rows"]), figure["failed"]) == (5, [])
    keys = [
        row["key"] for path in parts.glob("*.parquet") for row in pq.read_table(path).to_pylist()
    ]
    assert set(Counter(keys).values()) == {1}


_until = Poller(interval_s=0.1).blocking


def _descendants(pid: int) -> list[int]:
    return [child.pid for child in psutil.Process(pid).children(recursive=True)]


ELSEWHERE = """
import json, os, sys
from pathlib import Path
from orderwire_lab.experiments.config import run_spec
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.pipeline.spark.shipping import SHIPPED
from orderwire_lab.experiments.sweep import SweepWork, sweep

def act(spec):
    import orderwire
    executor = Path(f"/proc/{os.getppid()}/stat").read_text().rsplit(")", 1)[1].split()[1]
    return json.dumps([executor, os.getcwd(), orderwire.__file__, run_spec(spec)])

if __name__ == "__main__":
    spec, folder, python, limit_s = sys.argv[1:]
    with spark_session(SessionSettings(master="local-cluster[2,1,1024]")) as spark:
        spark.sparkContext.pythonExec = python
        work = [SweepWork(key=f"k{at}", spec=spec) for at in range(6)]
        found = sweep(spark, work, act, Path(folder), limit_s=float(limit_s))
        print(json.dumps([json.loads(each.result or repr(each.error)) for each in found]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_executors_in_other_jvms_without_our_package_find_the_same(tmp_path: Path) -> None:
    python = tmp_path / "bare"
    venv.create(python, symlinks=True)
    (others,) = python.glob("lib/python*/site-packages")
    others.joinpath("others.pth").write_text(str(Path(pyspark.__file__).parents[1]))
    script = tmp_path / "elsewhere.py"
    script.write_text(ELSEWHERE)
    row = SweepRow(config=Config(algorithm="jang-delta", members=3, messages=40), seed=1)
    spec = msgspec.json.encode(row).decode()
    arguments = spec, tmp_path / "cluster", python / "bin" / "python", str(DEADLINE_S)
    told = subprocess.run(
        [sys.executable, script, *arguments],
        env={**os.environ, "SPARK_WORKER_DIR": str(tmp_path / "work")},
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )
    assert not told.returncode, told.stderr[-2_000:]
    found = json.loads(told.stdout)
    assert len({executor for executor, _, _, _ in found}) == 2
    assert str(Path.cwd()) not in {folder for _, folder, _, _ in found}
    assert all(SHIPPED in file for _, _, file, _ in found)
    assert {result for _, _, _, result in found} == {run_spec(spec)}
