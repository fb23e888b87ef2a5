"""The guides' `orderwire init --systemd` under a real systemd."""

import os
from contextlib import ExitStack

import pytest
from polling import Poller
from process_harness.container import Container
from process_harness.set_ups import FLEET_GUIDE, PLANT_GUIDE
from snippets import section, snippets

pytestmark = [
    pytest.mark.needs("systemd", "mosquitto", "root"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a container"),
]
LAKE = "/var/lib/orderwire/up/lake"
TRACES = """
grep -h orderwire /etc/passwd /etc/group || true
find /etc/orderwire /etc/systemd/system -path '*orderwire*' 2> /dev/null || true
find /var/lib/orderwire -maxdepth 1 2> /dev/null || true  # running services write below that
systemctl list-units --all --no-legend 'orderwire@*'
"""
until = Poller(interval_s=1).blocking


@pytest.fixture
def machine(tmp_path):
    with ExitStack() as stack:
        container = Container(stack, tmp_path)
        stack.callback(lambda: print(container.run("journalctl -u 'orderwire@*'", None).stdout))
        container.run("systemd-run --unit=mqtt /usr/sbin/mosquitto")
        until(lambda: container.run("mosquitto_pub -t a -n", None).returncode == 0)
        yield container


def commands(guide, heading):
    text = section(guide, heading).replace("10.0.0.1", "127.0.0.1").replace("HOST", "127.0.0.1")
    return "".join(block.code for block in snippets(text))


def answer(machine, query):
    command = f"orderwire lake sql --lake {LAKE} --dialect mysql --format csv '{query}'"
    return machine.run(command, None).stdout.splitlines()[1:]


def test_a_plant_records_while_its_server_is_stopped(machine):
    done = machine.run(f"umask 077\n{commands(PLANT_GUIDE, 'Run it permanently')}")
    assert "http://127.0.0.1:8092/" in done.stderr
    assert "warning" not in done.stderr
    shown = machine.run("systemctl show -p User,UnitFileState,WatchdogUSec orderwire@bridge").stdout
    assert set(shown.split()) == {"User=orderwire", "UnitFileState=enabled", "WatchdogUSec=1min"}

    machine.run("mosquitto_pub -q 1 -t plant/boiler -m 70")
    machine.run("systemctl stop orderwire@up")
    machine.run("mosquitto_pub -q 1 -t plant/boiler -m 95")
    machine.run("systemctl start orderwire@up")
    until(lambda: answer(machine, "SELECT number FROM plant ORDER BY _time") == ["70", "95"])
    machine.run(done.stdout)  # no gaps

    before = machine.run(TRACES).stdout
    again = machine.run("orderwire init plant /etc/other --url mqtt://127.0.0.1 --systemd", 2)
    assert "orderwire@up is already set up" in again.stderr
    assert machine.run(f"{TRACES}\ntest ! -e /etc/other").stdout == before


def test_a_server_records_its_robot(machine):
    folder = "'/srv/a \"b\" %i $HOME'"
    machine.run(commands(FLEET_GUIDE, "Run the server permanently"))
    add_robot = commands(FLEET_GUIDE, "Add a robot").replace(
        "robot /etc/orderwire", f"robot {folder}"
    )
    done = machine.run(f"cd ~root\nexport ROS_LOCALHOST_ONLY=1\n{add_robot}")
    assert "logged in at 127.0.0.1:9092 as fleet/r1" in done.stderr
    assert "not ready: no DDS participant found in domain 1" in done.stderr  # no node runs yet
    assert "ROS_LOCALHOST_ONLY=1" in machine.run("systemctl show orderwire@bridge").stdout
    secrets = "keys/ca.key keys/server.key users.txt admin.properties"
    owners = machine.run(f"cd /etc/orderwire; stat -c '%U %a' {secrets} {folder}/robot.properties")
    assert owners.stdout.splitlines() == ["root 600", *["orderwire 600"] * 4]

    machine.run("/opt/orderwire/bin/python /opt/parts/examples/ros2/drive.py 1 0")
    query = "SELECT _robot, count(*), max(x) FROM position GROUP BY 1"
    until(lambda: answer(machine, query) == ["fleet/r1,100,99"])
    machine.run(commands(FLEET_GUIDE, "Operate"))


def test_nothing_stays_after_an_error_or_a_signal(machine):
    init = "orderwire init plant {} --url mqtt://127.0.0.1 --systemd"
    for folder in "~root/plant", "$(mktemp -u)":
        assert "a service cannot read" in machine.run(init.format(folder), 2).stderr

    # The service lacks a Java that this shell has.
    hidden = "ln -s /opt/parts/java ~root/hidden; JAVA_HOME=~root/hidden"
    failed = machine.run(f"{hidden} {init.format('/etc/orderwire')}", 1)
    assert "hidden/bin/java does not run" in failed.stderr
    assert machine.run(TRACES).stdout == ""

    with machine.start(f"echo $$ > /run/pid; exec {init.format('/etc/orderwire')}") as shell:
        until(lambda: machine.run("test -e /var/lib/orderwire/up/data", None).returncode == 0)
        machine.run("kill $(cat /run/pid)")
        assert "Aborted" in shell.communicate()[1]
    assert machine.run(TRACES).stdout == ""
