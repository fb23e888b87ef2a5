"""The query guide's example of `align` joins a fleet's tables."""

import pytest
from snippets import ROOT, snippets

from orderwire.pipeline import Lake


@pytest.mark.spark
def test_the_example_aligns_each_robots_rows(spark, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for table, column, values in (
        ("imu.data", "linear_acceleration", "(100, 'r1', 1), (110, 'r2', 2)"),
        ("odom", "twist", "(50, 'r1', 3), (59, 'r2', 4)"),
        ("battery", "voltage", "(101, 'r1', 5), (99, 'r2', 6)"),
    ):
        source = f"values {values} t(ms, _robot, {column})"
        rows = spark.sql(f"select timestamp_millis(ms) _time, * from {source}")
        Lake("lake").append_batch(table, rows, "test", 0)
    page = (ROOT / "docs/guides/queries.md").read_text(encoding="utf-8")
    (example,) = (each for each in snippets(page) if each.file == "aligned.py")
    exec(compile(example.code, example.file, "exec"), {})
    printed = capsys.readouterr().out.replace(" ", "")
    assert "|r1|1|3|NULL|" in printed
    assert "|r2|2|NULL|6|" in printed
