"""`orderwire up --hosts` by name and without TLS: restarts, other commands and release 0.3.0."""

import json
import subprocess
import sys
import time

import pytest
import released
from namespaces import network

pytestmark = [pytest.mark.network, pytest.mark.release, pytest.mark.serial]

HOSTS = [f"localhost:{port}" for port in (9092, 9192, 9292)]
ADDRESS = f"--address={','.join(HOSTS)}"
READY = "import urllib.request as u; u.urlopen('http://127.0.0.1:800{}/readyz')"


@pytest.mark.timeout(600)
def test_two_hosts_restart_with_the_data_and_serve_every_command(tmp_path):
    old = released.check_out("0.3.0", tmp_path)
    with network(1) as [machine]:

        def start(*arguments, cwd=tmp_path, **options):
            return machine.python("-m", "orderwire", *arguments, cwd=cwd, **options)

        def run(*arguments, status=0, **options):
            process = start(*arguments, stderr=subprocess.STDOUT, **options)
            output = process.communicate(timeout=120)[0]
            assert process.returncode == status, output
            return output

        def serve(indexes, *options):
            common = "up", f"--hosts={','.join(reversed(HOSTS))}", "--no-web", "--json", *options
            servers = [
                start(*common, f"--listen={HOSTS[n]}", f"--data={n}", f"--http=127.0.0.1:800{n}")
                for n in indexes
            ]
            for server in servers:
                assert json.loads(server.stdout.readline())["hosts"] == HOSTS
            return servers

        def stop(servers):
            for server in servers:
                server.terminate()
            assert [server.wait(120) for server in servers] == [0] * len(servers)

        servers = serve([0, 1, 2])
        run("pub", "log", "1", "--durability=persistent", ADDRESS)
        deadline = time.monotonic() + 60
        while subprocess.call([*machine.prefix, sys.executable, "-c", READY.format(1)]):
            assert time.monotonic() < deadline
        run("doctor", ADDRESS)
        assert "with the --data" in run("cluster", "status", ADDRESS, status=2)
        run("cluster", "rebalance", "--data=1", "--dry-run")
        reader = start("sub", "live", "--count=1", ADDRESS)
        run("pub", "live", "old", "--zookeeper=localhost:9104", "--timeout=60", cwd=old)
        assert "old" in reader.communicate(timeout=60)[0]
        stop(servers)

        servers = serve([1, 2], "--replicas=5")
        run("pub", "log", "2", "--durability=persistent", ADDRESS)
        assert run("topic", "read", "log", ADDRESS).count("12") == 1
        run("cluster", "status", "--data=1", "--check", status=1)
        assert len(json.loads(run("cluster", "status", "--data=1", "--json"))["brokers"]) == 3
        stop(servers)
