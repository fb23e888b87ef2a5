"""The relay's host follows the path of the data."""

import contextlib

import pytest
from namespaces import network
from polling import DEADLINE_S, Poller
from service_harness.voter_groups import VOTERS, names_in_view, node_of

from orderwire import SelectiveTotal, Topic, sync

pytestmark = pytest.mark.network

RELAY_PORT = 7_500


@pytest.mark.needs("root")
def test_another_voter_takes_over_a_relay_behind_a_firewall():
    topic = Topic("t", SelectiveTotal(voters=VOTERS, relay_port=RELAY_PORT))
    with network(3) as machines, contextlib.ExitStack() as stack:
        hosts = dict(zip(VOTERS, machines, strict=True))
        members = {name: f"{host.address}:7400" for name, host in hosts.items()}
        voters = []
        for name, host in hosts.items():
            with host.entered():
                voters.append(sync.Participant(name, members=members, insecure=True))
            stack.callback(voters[-1].close, linger_s=0)
            voters[-1].writer(topic)

        def relay_host():
            if all(names_in_view(each._inner) == [*VOTERS] for each in voters):
                return node_of(voters[0]._inner).view.host.name
            return None

        walled = Poller().blocking(relay_host)
        hosts[walled].drop(f"ip daddr {hosts[walled].address} th dport {RELAY_PORT}")
        Poller().blocking(lambda: relay_host() not in (None, walled))
        readers = [each.reader(topic) for each in voters]
        writer = voters[0].writer(topic)
        writer.wait_matched(3, DEADLINE_S)
        writer.write(b"order")
        assert [each.take(DEADLINE_S).data for each in readers] == [b"order"] * 3
