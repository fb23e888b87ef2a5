"""The README and the bridges' guides lead from an unmodified publisher to a Spark query."""

import pytest
from bridge_harness.processes import program
from loopback import free_members
from namespaces import network
from snippets import ROOT, Snippet, run_in_shell, snippets

from orderwire.aio.launch.broker import BrokerProcess
from orderwire.pipeline.source.kafka_client import CLIENTS


@pytest.mark.extended
@pytest.mark.spark
@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
@pytest.mark.parametrize(
    "guide", ["readme", "ros2", pytest.param("mqtt", marks=pytest.mark.release), "fleets"]
)
def test_guide_prints_what_it_shows(guide, tmp_path, capsys, monkeypatch):
    program("mosquitto")
    address = free_members("log")["log"]
    if guide == "readme":
        page = (ROOT / "README.md").read_text(encoding="utf-8").split("\n## ")[1]
        folder = tmp_path / "runs/plant"
    else:
        page, folder = (ROOT / f"docs/guides/{guide}.md").read_text(encoding="utf-8"), tmp_path
    *blocks, job = snippets(page.replace("127.0.0.1:9092", address))
    enter = Snippet("sh", "", ". .venv/bin/activate; PATH=$PATH:/usr/sbin\n", "")
    leave = Snippet("sh", "", "kill $(jobs -pr); wait\n", "")
    with network(1) as [host], host.entered():
        run_in_shell([enter, *blocks, leave], tmp_path)
    # Spark runs outside the namespace, which keeps DDS off the network.
    monkeypatch.chdir(folder)
    with BrokerProcess.start(folder / "log", listen=address, tied=True):
        exec(compile(job.code, job.file, "exec"), {})
        CLIENTS.sweep(0)
    assert capsys.readouterr().out == job.output
