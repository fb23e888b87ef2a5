"""The README and the bridges' guides lead from an unmodified publisher to a Spark query.

The permanent services of the plant and the fleet are tested in `upkeep/`.
"""

import json

import pytest
from bridge_harness.processes import program
from click.testing import CliRunner
from loopback import free_members
from namespaces import network
from polling import Poller
from snippets import ROOT, Snippet, run_in_shell, section, snippets

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.spark

ENTER = Snippet(
    "sh", "", f". .venv/bin/activate; PATH=$PATH:/usr/sbin; ln -s '{ROOT}/examples' .\n", ""
)
LEAVE = Snippet("sh", "", "kill $(jobs -pr); wait\n", "")
until = Poller(interval_s=0.5).blocking


@pytest.mark.needs("mosquitto", "root")
@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
@pytest.mark.parametrize("guide", ["ros2", "mqtt"])
def test_guide_prints_what_it_shows(guide, tmp_path, capsys, monkeypatch):
    program("mosquitto")
    address = free_members("log")["log"]
    page = (ROOT / f"docs/guides/{guide}.md").read_text(encoding="utf-8")
    *blocks, job = snippets(page.replace("127.0.0.1:9092", address))
    with network(1) as [host], host.entered():
        run_in_shell([ENTER, *blocks, LEAVE], tmp_path)
    # Spark runs outside the namespace, which keeps DDS off the network.
    monkeypatch.chdir(tmp_path)
    with BrokerProcess.start(tmp_path / "log", listen=address, tied=True):
        exec(compile(job.code, job.file, "exec"), {})
        CLIENTS.sweep(0)
    assert capsys.readouterr().out.rstrip() == job.output.rstrip()  # `show` adds an empty line


def has_rows(lake, table, count):
    return table in Lake(lake).tables() and Lake(lake).rows(table) >= count


def gaps_in(lake):
    done = CliRunner().invoke(main, ["lake", "gaps", f"--lake={lake}", "--json"])
    return json.loads(done.stdout)


@pytest.mark.needs("mosquitto", "root")
@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
def test_the_readme_leads_from_a_plant_to_a_query(tmp_path, capsys, monkeypatch):
    def steps():
        # The page shows no output. `up` prints one line when it is ready.
        yield start._replace(
            code=start.code.replace(":1884\n", ":1884 > /dev/null\n"), output="..."
        )
        yield publish
        until(lambda: has_rows(tmp_path / "runs/plant/lake", "plant", 3))
        yield LEAVE

    program("mosquitto")
    start, publish, job = snippets(section("README.md", "From a plant to a query"))
    with network(1) as [host], host.entered():
        run_in_shell(steps(), tmp_path)
    monkeypatch.chdir(tmp_path / "runs")
    exec(compile(job.code, job.file, "exec"), {})
    assert capsys.readouterr().out.rstrip() == job.output.rstrip()


@pytest.mark.needs("mosquitto", "root")
def test_the_plant_trial_prints_what_it_shows(tmp_path):
    def steps():
        yield from (ENTER, *recording)
        until(lambda: has_rows(lake, "plant", 3))
        until(lambda: any(each["end"] for each in gaps_in(lake)["coverage"]))
        yield from (query, gaps, leave)

    program("mosquitto")
    lake = tmp_path / "plant/lake"
    *recording, query, gaps, leave = snippets(section("docs/guides/plant.md", "Try it"))
    with network(1) as [host], host.entered():
        run_in_shell(steps(), tmp_path)


@pytest.mark.needs("root")
def test_the_fleet_trial_prints_what_it_shows(tmp_path):
    def steps():
        yield from (ENTER, *recording)
        until(lambda: has_rows(lake, "position", 100) and has_rows(lake, "alarm", 1))
        until(lambda: has_rows(lake, "camera.image", 100))
        until(lambda: {each["state"] for each in gaps_in(lake)["gaps"]} == {"kept"})
        yield from (query, gaps, causes, leave)

    lake = tmp_path / "server/lake"
    *recording, query, gaps, causes, leave = snippets(section("docs/guides/fleets.md", "Try it"))
    with network(1) as [host], host.entered():
        run_in_shell(steps(), tmp_path)
    [alarm_ns] = Lake(lake).read_arrow("alarm")["_stamp_ns"].to_pylist()
    stamps = Lake(lake).read_arrow("camera.image")["_stamp_ns"].to_pylist()
    assert alarm_ns - 10e9 <= min(stamps) < alarm_ns - 7e9
    assert alarm_ns + 4e9 < max(stamps) <= alarm_ns + 5e9
