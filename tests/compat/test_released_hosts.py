"""A deployment of `orderwire up --hosts` continues from earlier releases, also a grown one."""

import json

import pytest
import released
from namespaces import network
from process_harness.local_hosts import ADDRESS, LocalHosts
from public_interface import json_keys

pytestmark = [pytest.mark.network, pytest.mark.needs("root")]
each_deployment = pytest.mark.parametrize(
    ("name", "release"),
    [(name, release) for name in ("hosts", "grown") for release in released.releases_with(name)],
)


@each_deployment
def test_the_directories_of_three_hosts(name, release, tmp_path):
    with network(1) as [machine]:
        hosts = LocalHosts(machine, released.unpack_hosts(tmp_path, release, name))
        servers = hosts.serve(range(3))
        hosts.run("pub", "log", "4", "--durability=persistent", ADDRESS)
        assert hosts.read("log") == "1234"
        status = json.loads(hosts.run("cluster", "status", "--data=0", "--json"))
        # The names below `links_ended` are the reasons that happened to occur in a run.
        keys = released.expected(name, release)["cluster status"]
        assert {key for key in keys if ".links_ended." not in key} <= json_keys(status)
        hosts.stop(servers)


@pytest.mark.needs("git")
@each_deployment
def test_hosts_are_upgraded_one_at_a_time(name, release, tmp_path):
    old = released.check_out(release, tmp_path)
    with network(1) as [machine]:
        hosts = LocalHosts(machine, released.unpack_hosts(tmp_path, release, name))
        servers = hosts.serve(range(3), cwd=old)
        for index, (during, after) in enumerate(["45", "67", "89"]):
            hosts.wait_healthy()
            hosts.stop([servers[index]])
            hosts.run("pub", "log", during, "--durability=persistent", ADDRESS)
            [servers[index]] = hosts.serve([index])
            hosts.run("pub", "log", after, "--durability=persistent", ADDRESS, cwd=old)
        hosts.wait_healthy()
        assert hosts.read("log") == "123456789"
        hosts.stop(servers)
