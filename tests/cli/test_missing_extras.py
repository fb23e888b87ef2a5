"""Commands in an installation of `orderwire-core` that lacks some or all extras."""

import json
import os
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire.base.extras import EXTRAS
from orderwire.cli.main import COMMANDS, main

BROKER = ("broker", "metrics", "persistent", "tls", "zookeeper")
HIDE = """
import sys
from importlib.machinery import PathFinder

class Hiding(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in {hidden} else super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(PathFinder)] = Hiding
"""
HELP = """
import json, sys
from click.testing import CliRunner
from orderwire.cli.main import main
results = [CliRunner().invoke(main, words) for words in json.load(sys.stdin)]
print(json.dumps([each.stdout if each.exit_code == 0 else repr(each) for each in results]))
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Hide the packages of all other extras from child processes."""

    def only(*extras):
        hidden = {name for name, extra in EXTRAS.items() if extra not in extras}
        (tmp_path / "sitecustomize.py").write_text(HIDE.format(hidden=hidden))
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        monkeypatch.chdir(tmp_path)

    return only


def python(*arguments, stdin=""):
    command = [sys.executable, *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S)


def paths(command, path=()):
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from paths(command.get_command(context, name), (*path, name))


def test_the_help_of_every_command_needs_no_extra(install):
    asked = [(*path, flag) for path in paths(main) for flag in ("--help", "--help-all")]
    assert len(asked) > 2 * len(COMMANDS)
    full = [CliRunner().invoke(main, words).stdout for words in asked]
    install()
    done = python("-c", HELP, stdin=json.dumps(asked))
    assert dict(zip(asked, json.loads(done.stdout), strict=True)) == dict(
        zip(asked, full, strict=True)
    )


@pytest.mark.parametrize(
    ("arguments", "status", "extra"),
    [
        (["up"], 1, "broker"),
        (["up", "--help"], 0, "broker"),
        (["topic", "create", "--", "--help"], 1, "broker"),
        (["ingest", "t", "--help"], 0, "spark"),
    ],
)
def test_the_missing_extra_is_named(install, arguments, status, extra):
    install()
    done = python("-m", "orderwire", *arguments)
    assert (done.returncode, f"[{extra}]" in done.stderr) == (status, True), done.stderr
    assert ("Usage:" in done.stdout) == (status == 0)


@pytest.mark.parametrize(("command", "extras"), [("bootstrap", ()), ("up", BROKER)])
def test_a_server_runs_with_its_smallest_extra(install, command, extras):
    install(*extras)
    options = [command, "--listen=127.0.0.1:0", "--json", "--end-with-input"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-m", "orderwire", *options], **pipes) as server:
        listening = json.loads(server.stdout.readline())
        if command == "up":
            address = f"--address={listening['address']}"
            done = python("-m", "orderwire", "pub", "t", "1", "--durability=persistent", address)
            assert done.returncode == 0, done.stderr
        server.communicate(timeout=DEADLINE_S)
    assert server.returncode == 0


@pytest.mark.parametrize(
    "option", ["schema_file='m.proto'", "schema_registry='http://127.0.0.1:1'"]
)
def test_schemas_that_need_the_extra_registry_name_it(install, tmp_path, option):
    install(*set(EXTRAS.values()) - {"registry"})
    (tmp_path / "m.proto").write_text('syntax = "proto3"; message M {}')
    program = (
        "from orderwire.pipeline.decoding import assembly, options\n"
        f"assembly.schema_sources(options.PayloadOptions({option}), {{}})"
    )
    assert "orderwire-core[registry]" in python("-c", program).stderr
