"""The client settings of an ingest: Java's names work, and passwords stay private."""

import click
import pytest
from click.testing import CliRunner

from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.pipeline.ingestion.topic_source import TopicSource

JAAS = 'PlainLoginModule required username="ann" password="hunter2";'


def test_java_settings_are_translated_and_not_printed():
    source = TopicSource(bootstrap="127.0.0.1:1", client={"sasl.jaas.config": JAAS})
    assert source.native_settings() == {
        "bootstrap.servers": "127.0.0.1:1",
        "isolation.level": "read_committed",
        "sasl.username": "ann",
        "sasl.password": "hunter2",
    }
    assert "hunter2" not in repr(source)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("sasl.password: hunter2", "line 2"),
        ("sasl.password hunter2==", "line 2"),
        (f"sasl.jaas.config={JAAS}", "chmod 600"),
    ],
)
def test_a_refused_file_does_not_reveal_its_password(tmp_path, line, message):
    (file := tmp_path / "client").write_text(f"# client\n{line}\n")
    file.chmod(0o644)
    command = click.command()(CLIENT_CONFIG(lambda client_config: None))
    output = CliRunner().invoke(command, ["--client-config", str(file)]).output
    assert message in output
    assert "hunter2" not in output
