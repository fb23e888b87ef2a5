"""The README and the bridges' guides lead from an unmodified publisher to a Spark query.

The permanent services of the plant and the fleet are tested in `upkeep/`.
"""

import doctest
import shlex
from contextlib import nullcontext

import pytest
from bridge_harness.processes import program
from broker_harness.status import source_when
from click.testing import CliRunner
from loopback import free_members
from namespaces import network
from snippets import ROOT, Snippet, run_in_shell, section, snippets

from orderwire.aio.launch.broker import BrokerProcess
from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.spark import session

pytestmark = pytest.mark.spark

ENTER = Snippet(
    "sh", "", f". .venv/bin/activate; PATH=$PATH:/usr/sbin; ln -s '{ROOT}/examples' .\n", ""
)
AWAIT_STORED = r"""
metric() { until curl -s 127.0.0.1:9101/metrics | grep -q "^orderwire_$1\(\.0\)\?$"
    do sleep 0.2; done; }
metric 'bridge_messages_total.*"in".*"forwarded"} 200'
metric 'bridge_unstored_messages 0'
"""
"""On a busy machine, the fleet guide's pause before the kill would not be enough."""


@pytest.mark.needs("mosquitto", "root")
@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
@pytest.mark.parametrize("guide", ["readme", "ros2", "mqtt"])
def test_guide_prints_what_it_shows(guide, tmp_path, capsys, monkeypatch):
    program("mosquitto")
    address = free_members("log")["log"]
    if guide == "readme":
        page, folder = section("README.md", "From a plant to a query"), tmp_path / "runs/plant"
    else:
        page, folder = (ROOT / f"docs/guides/{guide}.md").read_text(encoding="utf-8"), tmp_path
    *blocks, job = snippets(page.replace("127.0.0.1:9092", address))
    leave = Snippet("sh", "", "kill $(jobs -pr); wait\n", "")
    with network(1) as [host], host.entered():
        run_in_shell([ENTER, *blocks, leave], tmp_path)
    # Spark runs outside the namespace, which keeps DDS off the network.
    monkeypatch.chdir(folder)
    with BrokerProcess.start(folder / "log", listen=address, tied=True):
        exec(compile(job.code, job.file, "exec"), {})
        CLIENTS.sweep(0)
    assert capsys.readouterr().out.rstrip() == job.output.rstrip()  # `show` adds an empty line


@pytest.fixture
def run_in_process(spark, monkeypatch):
    """Run a block of `orderwire` commands on the shared Spark session, and check its output."""

    def run(block, status=0):
        output = ""
        for line in block.code.replace("\\\n", "").splitlines():
            result = CliRunner().invoke(main, shlex.split(line)[1:], catch_exceptions=False)
            assert result.exit_code == status, result.output
            output += result.stdout
        CLIENTS.sweep(0)
        print(output)
        assert doctest.OutputChecker().check_output(block.output, output, doctest.ELLIPSIS)

    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    yield run
    spark.sparkContext.setLogLevel("ERROR")  # `lake sql` turns the log off


@pytest.mark.needs("mosquitto")
def test_the_plant_trial_prints_what_it_shows(tmp_path, monkeypatch, run_in_process):
    def steps():
        yield from (ENTER, *recording)
        monkeypatch.chdir(tmp_path / "runs/plant-trial")
        source_when(log, None, lambda source: source.streams())  # a status may still be on its way
        run_in_process(query)
        run_in_process(gaps)
        yield leave

    program("mosquitto")
    log, mqtt = free_members("log", "mqtt").values()
    page = section("docs/guides/plant.md", "Try it").replace("1884", mqtt.partition(":")[2])
    *recording, query, gaps, leave = snippets(page.replace("127.0.0.1:9092", log))
    run_in_shell(steps(), tmp_path)


@pytest.mark.needs("root")
def test_the_fleet_trial_prints_what_it_shows(tmp_path, monkeypatch, run_in_process):
    address, folder = free_members("log")["log"], tmp_path / "runs/fleet-trial"
    page = section("docs/guides/fleets.md", "Try it").replace("127.0.0.1:9092", address)
    page = page.replace("sleep 3\n", f"{AWAIT_STORED}sleep 3\n")
    *recording, query, gaps, causes, leave = snippets(page)
    # The page queries while the bridges run, so the log must not show that they have stopped.
    leave = leave._replace(code=leave.code.replace("kill ", "kill -9 "))
    with network(1) as [host], host.entered():
        run_in_shell([ENTER, *recording, leave], tmp_path)
    monkeypatch.chdir(folder)
    with BrokerProcess.start(folder / "log", listen=address, tied=True):
        run_in_process(query)
    run_in_process(gaps, status=1)
    run_in_process(causes)
    stamps = Lake("lake").read_arrow("camera.image")["_stamp_ns"].to_pylist()
    assert 6e9 < max(stamps) - min(stamps) <= 7e9
