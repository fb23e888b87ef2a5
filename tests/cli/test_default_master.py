"""A command on one core starts one Spark worker, unless it is given a master."""

from contextlib import nullcontext

import click
import pytest

from orderwire.cli.options.spark import MASTER, session


@click.command()
@MASTER
def command(master):
    with session("test", master) as settings:
        return settings.master


@pytest.mark.parametrize(
    ("cores", "arguments", "master"),
    [({3}, [], "local[1]"), ({0, 1}, [], "local[2]"), ({3}, ["--master=local[2]"], "local[2]")],
)
def test_the_default_master_follows_the_cores(monkeypatch, cores, arguments, master):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: cores, raising=False)
    monkeypatch.setattr("orderwire.pipeline.spark.session.spark_session", nullcontext)
    assert command(arguments, standalone_mode=False) == master
