"""Transactional producers of `up --hosts`, while two of three hosts drop each other's packets."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from broker_harness import transactional
from namespaces import network
from polling import DEADLINE_S

pytestmark = pytest.mark.network
PRODUCERS = 6


@pytest.mark.needs("root")
@pytest.mark.parametrize("pair", [(0, 1), (0, 2), (1, 2)], ids=str)
def test_every_producer_commits_during_the_cut(tmp_path, pair):
    with network(4) as (*hosts, client), client.entered(), ThreadPoolExecutor(PRODUCERS) as pool:
        names = ",".join(host.address for host in hosts)
        command = "-m", "orderwire", "up", "--hosts", names, "--insecure", "--no-web"
        servers = [host.python(*command, "--data", tmp_path / host.address) for host in hosts]
        try:
            (address,) = {each.stdout.readline().strip().partition("=")[2] for each in servers}
            transactional.create(address, "t")
            writers = [transactional.producer(address, f"line-{n}") for n in range(PRODUCERS)]
            expected = []

            def commit(writer, value):
                transactional.begin(writer, "t", value)
                writer.commit_transaction(DEADLINE_S)

            for number in range(30):
                if number == 1:
                    first, second = (hosts[each] for each in pair)
                    first.drop(f"ip saddr {second.address}")
                began = time.monotonic()
                values = [b"%d of %d" % (number, each) for each in range(PRODUCERS)]
                list(pool.map(commit, writers, values))
                expected += values
                print(f"round {number}: {time.monotonic() - began:.2f} s")
            for values in transactional.read(address, "t"):
                assert sorted(values) == sorted(expected)
        finally:
            for server in servers:
                server.terminate()
            for server in servers:
                server.wait()
