"""The two dialects of `lake sql`, and what the SQL service shares with other commands."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from lake_filters import append
from lake_harness.sql_service import fetch, serving
from web_harness.lakes import tag_rows

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import compat, session
from orderwire.pipeline.spark.janino import compiled_class

pytestmark = pytest.mark.spark


def test_threads_get_one_copy_of_a_java_class(spark, tmp_path):
    (source := tmp_path / "Once.java").write_text("public class Once {}")
    together = threading.Barrier(4)

    def compiled(_):
        together.wait()
        return compiled_class(compat.jvm(spark), source)

    with ThreadPoolExecutor(together.parties) as threads:
        first, *others = threads.map(compiled, range(together.parties))
    assert [first.equals(each) for each in others] == [True] * len(others)


def test_erased_rows_are_gone_at_once(spark, tmp_path, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    lake = Lake(tmp_path)
    append(lake, "plant", tag_rows([(0, "kept", "bar", 1), (1, "secret", "bar", 2)]), 0)
    queries = [
        "SELECT DISTINCT topic FROM plant ORDER BY 1",
        "SELECT topic, tag, max(_time) FROM plant GROUP BY topic, tag ORDER BY 1",
        "SELECT topic FROM plant WHERE topic IN ('kept', 'secret') AND tag = 'bar' ORDER BY 1",
    ]
    with serving(tmp_path) as service, service.connect() as client:

        def topics():
            results = (fetch(client, query) for query in queries)
            return {tuple(row[0] for row in rows) for rows in results}

        assert topics() == {("kept", "secret")}
        erase = ["lake", "erase", f"--lake={tmp_path}", "--match=topic=secret"]
        assert (result := CliRunner().invoke(main, erase)).exit_code == 0, result.output
        assert topics() == {("kept",)}


def test_the_command_keeps_sparks_dialect_beside_a_mysql_service(spark, tmp_path, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    append(Lake(tmp_path), "plant", tag_rows([(0, "boiler", "bar", 1)]), 0)
    command = ["lake", "sql", f"--lake={tmp_path}", "--format=csv"]
    command += ["SELECT least(number, NULL) AS n FROM plant"]
    with serving(tmp_path):
        assert CliRunner().invoke(main, command).stdout == "n\n1.0\n"
        assert CliRunner().invoke(main, [*command, "--dialect=mysql"]).stdout == 'n\n""\n'
