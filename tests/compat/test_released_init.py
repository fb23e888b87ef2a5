"""The folders of `orderwire init` start with their unedited settings. See `capture_init.py`."""

import contextlib

import pymysql
import pytest
import released
from namespaces import network
from process_harness.set_ups import orderwire, settings
from release_harness import init_folders
from release_harness.init_folders import running_up, until, wait_for_rows

from orderwire.pipeline import Lake, find_gaps

pytestmark = pytest.mark.needs("root")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def host(stack):
    [host] = stack.enter_context(network(1))
    stack.enter_context(host.entered())
    return host


def readings(address):
    """Query the plant's table through the SQL port, in MySQL's dialect."""
    name, _, port = address.partition(":")
    with pymysql.connect(host=name, port=int(port)) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT topic, tag, number, LEAST(number, NULL) FROM plant ORDER BY _time")
        return list(cursor.fetchall())


def losses(folder):
    return [gap for gap in find_gaps(Lake(folder / "lake")).gaps if gap.state == "lost"]


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("release", released.releases_with("init_plant"))
def test_a_plant_continues_its_table_and_serves_it(release, stack, host, tmp_path):
    folder = released.unpack("init_plant", tmp_path, release)
    up = settings(folder / "up.toml")
    mosquitto = init_folders.start_mosquitto(stack, tmp_path)
    with running_up(host, folder):
        init_folders.publish_celsius(mosquitto, 60)
        until(lambda: len(readings(up["sql"])) >= 4)
        assert readings(up["sql"]) == [
            ("plant/boiler", "celsius", number, None) for number in (70, 95, 80, 60)
        ]
        assert b"Orderwire" in released.get(f"http://{up['web']}/")
    assert losses(folder) == []


@pytest.mark.parametrize("release", released.releases_with("init_fleet"))
def test_a_server_continues_with_its_robot_and_accepts_its_enrolment(
    release, stack, host, tmp_path
):
    folder = init_folders.unpack_fleet(tmp_path, release)
    server = folder / "server"
    with running_up(host, server):
        done = orderwire("init", "robot", tmp_path / "r2", "--enrolment", folder / "r2.enrolment")
        assert "logged in at 127.0.0.1:9092 as fleet/r2" in done.stderr
        robot = init_folders.Robot(stack, host, folder / "robot")
        robot.publish("text", 4)
        robot.publish("alarm", 2)  # the ingest then adds its rows at once
        wait_for_rows(server, "text", 4)
        wait_for_rows(server, "alarm", 2)
        assert robot.bridge.stop() == 0
    for table, count in ("text", 4), ("alarm", 2):
        rows = Lake(server / "lake").read_arrow(table).to_pylist()
        assert sorted((row["_robot"], int(row["data"])) for row in rows) == [
            ("fleet/r1", number) for number in range(1, count + 1)
        ]
    assert losses(server) == []
