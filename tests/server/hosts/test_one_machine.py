"""`orderwire up --hosts` by name and without TLS: restarts and other commands."""

import json
import subprocess
import sys
import time

import pytest
from namespaces import network
from polling import DEADLINE_S
from process_harness.local_hosts import ADDRESS, LocalHosts

pytestmark = pytest.mark.network

READY = "import urllib.request as u; u.urlopen('http://127.0.0.1:800{}/readyz')"


@pytest.mark.needs("root")
def test_two_hosts_restart_with_the_data_and_serve_every_command(tmp_path):
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path, monitored=True)
        servers = hosts.serve([0, 1, 2])
        hosts.run("pub", "log", "1", "--durability=persistent", ADDRESS)
        deadline = time.monotonic() + DEADLINE_S
        while subprocess.call([*machine.prefix, sys.executable, "-c", READY.format(1)]):
            assert time.monotonic() < deadline
        hosts.run("doctor", ADDRESS)
        assert "with the --data" in hosts.run("cluster", "status", ADDRESS, status=2)
        hosts.run("cluster", "rebalance", "--data=1", "--dry-run")
        reader = hosts.start("sub", "live", "--count=1", ADDRESS)
        hosts.run("pub", "live", "now", "--zookeeper=localhost:9104", f"--timeout={DEADLINE_S}")
        assert "now" in reader.communicate(timeout=DEADLINE_S)[0]
        hosts.stop(servers)

        servers = hosts.serve([1, 2], "--replicas=5")
        hosts.run("pub", "log", "2", "--durability=persistent", ADDRESS)
        assert hosts.run("topic", "read", "log", ADDRESS).count("12") == 1
        hosts.run("cluster", "status", "--data=1", "--check", status=1)
        assert len(json.loads(hosts.run("cluster", "status", "--data=1", "--json"))["brokers"]) == 3
        hosts.stop(servers)
