"""The relay's host follows the path of the data, and voters refuse members of release 0.7.0."""

import contextlib
import os
import subprocess
import sys

import pytest
import released
from discovered import in_a_loop, until
from loopback import free_members
from namespaces import network
from polling import DEADLINE_S, Poller
from service_harness.voter_groups import ORDER, VOTERS, names_in_view, node_of

from orderwire import Participant, SelectiveTotal, Topic, sync

pytestmark = pytest.mark.network

RELAY_PORT = 7_500
OLDER = """
import sys
from orderwire import SelectiveTotal, Topic, sync
members = dict(each.split("=") for each in sys.argv[1:])
with sync.Participant("a", members=members) as me:
    me.writer(Topic("t", SelectiveTotal(voters=("a", "b", "c"))))
    sys.stdin.read()
"""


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


@pytest.mark.needs("git")
@in_a_loop
async def test_a_voter_and_a_client_report_a_voter_of_release_0_7_0(tmp_path, caplog):
    members = free_members(*VOTERS, "client")
    command = [sys.executable, "-c", OLDER, *map("=".join, members.items())]
    env = os.environ | {"PYTHONPATH": str(released.check_out("0.7.0", tmp_path))}
    refusal = "refuses 'a': members of Orderwire 0.7.0 cannot join"
    async with (
        Participant("b", members=members) as voter,
        Participant("client", members=members) as client,
    ):
        voter.writer(Topic("t", ORDER))
        groups = client._control.voting
        groups.check(ORDER, client.name)
        with subprocess.Popen(command, stdin=subprocess.PIPE, env=env):
            await until(lambda: refusal in groups.older_release(ORDER))
            await until(lambda: voter._control.voting.nodes and refusal in node_of(voter).lacking())
            assert node_of(voter).core.voters_heard() == {}
        await until(lambda: not groups.older_release(ORDER))
    logged = [each for each in caplog.records if each.name == "orderwire.participant.total.voting"]
    assert [refusal in each.message for each in logged] == [True, True]
