"""Mistakes that the ingest and lake commands report before they connect to anything."""

import pytest
from click.testing import CliRunner

from orderwire.base.paths import UnsupportedLocationError
from orderwire.base.tabular.locations import S3_VARIABLES, locate
from orderwire.cli.main import main
from orderwire.pipeline.errors import OUT_OF_MEMORY, SparkMemoryError

INGEST = "ingest --bootstrap 127.0.0.1:0 --topic t"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"{INGEST} --schema x", "need --table"),
        (f"{INGEST} --table t --format xml", "needs --format json"),
        (f"{INGEST} --table t --trace-topic u", "run a separate ingest"),
        (f"{INGEST} --trigger 1.5m", "--trigger needs --follow"),
        (f"{INGEST} --follow --trigger 0s", "not a positive interval"),
        (f"{INGEST} --upsert", "--upsert needs --table"),
        (f"{INGEST} --dead-letters-max 0", "--dead-letters-max needs --table"),
        (f"{INGEST} --starting-time 1710000000", "nor milliseconds since 1970"),
        (f"{INGEST} --starting-time 2024-03-09 --starting-offsets latest", "not both"),
        ("lake vacuum", "has no tables"),
    ],
)
def test_usage_errors(line, message, tmp_path):
    result = CliRunner().invoke(main, [*line.split(), "--lake", str(tmp_path)])
    assert (result.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert message in result.stderr


@pytest.mark.parametrize(
    ("url", "endpoint", "message"),
    [
        ("s3://b/lake", "", "set AWS_REGION"),
        ("s3a://b/lake", "127.0.0.1:0", "must start with http"),
        ("s3://b/lake", "http://127.0.0.1:0", "set AWS_ACCESS_KEY_ID"),
        ("s3:///lake", "", "expected s3://BUCKET/PATH"),
    ],
)
def test_incomplete_s3_settings(url, endpoint, message, monkeypatch):
    for name in S3_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    with pytest.raises(UnsupportedLocationError, match=message):
        locate(url)  # parses only


@pytest.mark.parametrize(("options", "heap_mib"), [([], 768), (["--memory-mib=2048"], 2_048)])
def test_the_heap_is_set_and_named_as_a_remedy(options, heap_mib, tmp_path, monkeypatch):
    def failing(settings):
        assert settings.memory_mib == heap_mib
        raise SparkMemoryError(OUT_OF_MEMORY)

    monkeypatch.setattr("orderwire.pipeline.spark.session.spark_session", failing)
    result = CliRunner().invoke(main, [*INGEST.split(), "--lake", str(tmp_path), *options])
    assert (result.exit_code, "--memory-mib" in result.stderr) == (1, True)
