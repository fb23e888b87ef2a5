"""mDNS, local discovery and `orderwire up` across network namespaces."""

import os

import pytest
from namespaces import network
from polling import DEADLINE_S

pytestmark = pytest.mark.needs("root")


MEMBER = """
import ast, sys, time
from orderwire.sync import Participant
print(flush=True)
input()
with Participant(sys.argv[1], **ast.literal_eval(sys.argv[2])) as me:
    for count in sys.stdin:
        while len(me.members) < int(count):
            time.sleep(0.01)
        print(*sorted(me.members), flush=True)
"""


def start_together(hosts, **options):
    started = [host.python("-c", MEMBER, name, repr(options)) for name, host in hosts.items()]
    for each in started:
        assert each.stdout.readline()
    for each in started:
        print(file=each.stdin, flush=True)
    return started


def members(process, at_least):
    print(at_least, file=process.stdin, flush=True)
    return process.stdout.readline().split()


def test_mdns_joins_simultaneous_and_late_hosts():
    lan = {"mdns": True, "insecure": True}
    with network(3) as (a, b, c):
        first = start_together({"a": a, "b": b, "c": c}, **lan)
        (other,) = start_together({"x": b}, domain="other", **lan)
        assert [members(each, 3) for each in first] == [["a", "b", "c"]] * 3
        first[0].stdin.close()
        assert first[0].wait() == 0
        (late,) = start_together({"d": a}, **lan)
        assert members(late, 3) == ["b", "c", "d"]
        assert members(other, 1) == ["x"]


def test_local_discovery_stays_in_its_network_namespace():
    with network(2) as (a, b):
        one, _, apart = start_together({"a1": a, "a2": a, "b": b})
        assert (members(one, 2), members(apart, 1)) == (["a1", "a2"], ["b"])


@pytest.mark.parametrize("tls", [False, True])
def test_up_serves_another_host(tls, tmp_path):
    def run(host, *arguments):
        return host.python("-m", "orderwire", *arguments, cwd=tmp_path, env=environment)

    with network(2) as (a, b):
        address = f"{a.address}:9092"
        environment = os.environ | {"ORDERWIRE_ADDRESS": address}
        security, server, qos = ["--insecure"], [f"--listen={address}"], ["--durability=persistent"]
        if tls:
            assert run(a, "certs", "tls", "node", f"--host={a.address}").wait() == 0
            security = ["--tls-cert=tls/node.pem", "--tls-key=tls/node.key", "--tls-ca=tls/ca.pem"]
            assert run(a, "up", *server, *security).wait() == 2  # brokers would be open to all
            client = (
                "security.protocol=SASL_SSL\nssl.ca.location=tls/ca.pem\n"
                "sasl.mechanism=SCRAM-SHA-256\nsasl.username=ana\nsasl.password=secret"
            )
            for name, text in (("users", "ana=secret"), ("client", client)):
                (tmp_path / name).touch(0o600)
                (tmp_path / name).write_text(text)
            server += ["--users=users", "--replicas=2"]
            qos += ["--client-config=client", "--order=selective-total"]
        else:
            assert run(a, "up", *server).wait() == 2
        up = run(a, "up", *server, *security)
        assert address in up.stdout.readline()
        sub = run(a, "sub", "t", "--count=1", *security)
        assert (
            run(
                b, "pub", "t", "hi", "--wait-readers=1", f"--timeout={DEADLINE_S}", *security, *qos
            ).wait()
            == 0
        )
        assert sub.stdout.read().endswith(" ms: hi\n")
        up.terminate()
        assert up.wait() == 0
