"""The configuration file and environment variables of the server commands."""

import json
import logging

import click
import pytest
from click.testing import CliRunner

from orderwire.cli.main import main
from orderwire.cli.options.server import server_command

SERVERS = ("broker", "bootstrap", "channel", "zookeeper", "web", "up", "cluster up")


@server_command("sample")
@click.option("--node-id", default=1)
@click.option("--rack")
@click.option("--data", type=click.Path())
@click.option("--auto-create/--no-auto-create", default=True)
@click.option("--topic-config", multiple=True, metavar="KEY=VALUE")
@click.option("--address", envvar="ORDERWIRE_ADDRESS")
def sample(**options):
    levels = [logging.getLogger(name).getEffectiveLevel() for name in ("orderwire.net", "kazoo")]
    click.echo(json.dumps(options | {"levels": levels}))


@pytest.fixture
def run(tmp_path):
    def run(text, *arguments, command=sample, mode=0o600, **variables):
        path = tmp_path / "server.toml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        path.chmod(mode)
        env = {f"ORDERWIRE_{name}": value for name, value in variables.items()}
        result = CliRunner().invoke(command, [*arguments, f"--config={path}"], env=env)
        return json.loads(result.stdout) if result.exit_code == 0 else result

    return run


def test_the_command_line_overrides_the_environment_which_overrides_the_file(run):
    assert run("")["node_id"] == 1
    assert run("node-id = 2")["node_id"] == 2
    assert run("node_id = 2", SAMPLE_NODE_ID="3")["node_id"] == 3
    assert run("node-id = 2", "--node-id=4", SAMPLE_NODE_ID="3")["node_id"] == 4
    assert run("auto-create = false")["auto_create"] is False
    assert run("auto-create = false", "--auto-create")["auto_create"] is True
    assert run("address = 'a'", ADDRESS="b")["address"] == "b"
    assert run("", ADDRESS="b", SAMPLE_ADDRESS="c")["address"] == "c"


def test_values_keep_their_spelling_and_paths_are_relative_to_the_file(run, tmp_path):
    text = "rack = 1.10\ndata = 'logs'\n[topic-config]\nretention.ms = 5\n'a.b' = ['x', true]"
    for encoded in (text.encode(), text.replace("\n", "\r\n").encode("utf-16")):
        options = run(encoded)
        assert (options["rack"], options["data"]) == ("1.10", str(tmp_path / "logs"))
        assert options["topic_config"] == ["retention.ms=5", "a.b=x,true"]
    assert run("topic-config = 'a=1'")["topic_config"] == ["a=1"]
    assert run("topic-config = 'a=1'", SAMPLE_TOPIC_CONFIG="b=2 c=3")["topic_config"] == [
        "b=2",
        "c=3",
    ]


def test_debug_logging_excludes_libraries_that_log_passwords(run):
    assert run("log-level = 'DEBUG'")["levels"] == [logging.DEBUG, logging.WARNING]
    assert run("", LOG_LEVEL="error")["levels"][0] == logging.ERROR


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("nodeid = 1", "unknown key 'nodeid'; did you mean 'node-id'?"),
        ("[broker]\nnode-id = 1", "at the top level of the file"),
        ("node-id = 1\nnode_id = 2", "'node-id' is set twice"),
        ("node-id = 1.5", "'1.5' is not a valid integer"),
        ("node-id = [1]", "key 'node-id': found a list; expected one"),
        ("rack = ''", "key 'rack': a value is empty"),
        ("listen = '9092'", "--listen is '9092'; expected HOST:PORT"),
        ("flush = 'never'", "'never' is not one of 'none', 'group', 'message'"),
        ('users = "C:\\temp"', "key 'users': a value has a control character"),
        ("rack = hall", "line 2"),
        ("[[listener]]\nname = 'a'\nlisen = 'x'", "did you mean 'listen'?"),
        ("[[listener]]\nname = 'a'", "needs name=NAME and listen=HOST:PORT"),
        ("listener = 'name=a,listen=0.0.0.0:0'", "without both encryption and authentication"),
        ("listener = 'name=a,listen=127.0.0.1:0,sasl=PLAIN'", "clear text"),
        ("listener = 'name=a,listen=127.0.0.1:0,sasl=MD5'", "'MD5' is not one of"),
        ("listener = ['name=a,listen=127.0.0.1:0', 'name=A,listen=127.0.0.1:0']", "unique name"),
    ],
)
def test_an_error_names_the_file_and_the_problem(run, text, message):
    result = run(f"data = 'logs'\n{text}", "broker", command=main)
    assert result.exit_code == 2
    assert message in result.output
    assert "server.toml" in result.output


def test_an_error_names_the_variable_and_unknown_variables_get_a_warning(run):
    assert "variable ORDERWIRE_SAMPLE_NODE_ID" in run("", SAMPLE_NODE_ID="one").output
    result = CliRunner().invoke(sample, env={"ORDERWIRE_SAMPLE_NODEID": "hunter2"})
    assert "ORDERWIRE_SAMPLE_NODEID is ignored" in result.stderr
    assert "hunter2" not in result.output


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        ("password = 'hunter2'", 0o600, "unknown key"),
        ("[history-client]\nsasl.password = hunter2", 0o600, "not valid TOML"),
        ("history-client = 'sasl.password hunter2'", 0o600, "expected KEY=VALUE"),
        ("[history-client]\nsasl.password = 'hunter2'", 0o644, "chmod 600"),
    ],
)
def test_secrets_are_not_echoed(run, text, mode, message):
    member = "data = 'logs'\nzookeeper = '127.0.0.1:1'\nhistory-topic = 'h'\n"
    result = run(member + text, "broker", command=main, mode=mode)
    assert message in result.output
    assert "hunter2" not in result.output


@pytest.mark.parametrize("server", SERVERS)
def test_every_server_takes_the_shared_options(run, server):
    arguments = server.split() + ["--data=x"] * (server == "broker")
    result = run("log-level = 'loud'", *arguments, command=main)
    assert "--log-level is set by the key 'log-level' in" in result.output
    variable = f"{server.upper().replace(' ', '_')}_HTTP"
    result = run("", *arguments, command=main, **{variable: "x"})
    assert f"--http is set by the environment variable ORDERWIRE_{variable}" in result.output
