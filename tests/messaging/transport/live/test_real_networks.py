"""Members behind NATs, on two networks, on IPv6 and with a changing address, in namespaces."""

import contextlib
import itertools
import json
import queue
import socket
import time

import pytest
from certificates import Authority
from namespaces import INTERFACE, network
from polling import DEADLINE_S

from orderwire import (
    Credentials,
    DeltaCausal,
    Fifo,
    Persistent,
    SelectiveTotal,
    Topic,
    TransientLocal,
    Unordered,
)
from orderwire.sync import Participant

pytestmark = [pytest.mark.network, pytest.mark.needs("root")]

TOTAL = SelectiveTotal(session_ms=20_000)
LIVE = (Unordered(), Fifo(), DeltaCausal(lifetime_ms=30_000))


@contextlib.contextmanager
def serving(host, *arguments):
    process = host.python("-m", "orderwire", *arguments, "--json", "--end-with-input")
    try:
        yield json.loads(process.stdout.readline())
    finally:
        process.stdin.close()
        process.wait(DEADLINE_S)


@pytest.fixture
def join():
    """Open a participant in a namespace, which its threads inherit."""
    with contextlib.ExitStack() as stack:

        def open_in(host, name, **options):
            with host.entered():
                options = {"insecure": True, "restarted": False} | options
                member = Participant(name, **options)
            stack.callback(member.close, linger_s=0)
            return member

        open_in.close = stack.close
        yield open_in


def exchange(members, orders=LIVE):
    """Every member receives every other's samples, small and large, and calls its service."""
    topics = [Topic(f"t/{at}", order) for at, order in enumerate(orders)]
    readers = [[each.reader(topic, own=False) for topic in topics] for each in members]
    for each in members:
        each.responder(f"name/{each.name}", lambda _, name=each.name: name.encode())
        for topic in topics:
            writer = each.writer(topic)
            writer.wait_matched(len(members) - 1, DEADLINE_S)
            writer.write(b"small")
            writer.write(bytes(200_000))
    for each, own in zip(members, readers, strict=True):
        others = sorted(other.name for other in members if other is not each)
        for reader in own:
            samples = [reader.take(DEADLINE_S) for _ in range(2 * len(others))]
            got = sorted((sample.source, len(sample.data)) for sample in samples)
            assert got == list(itertools.product(others, (5, 200_000)))
        for name in others:
            each.wait_responders(f"name/{name}", timeout_s=DEADLINE_S)
            assert each.request(f"name/{name}", timeout_s=DEADLINE_S).data == name.encode()


def path(member, other):
    endpoint = member._inner._endpoint
    if endpoint.connections.is_tunnelled(other.id):
        return "tunnel"
    return "udp" if endpoint.link(other.id).has_udp else "tcp"


def test_two_networks_and_two_nats_with_every_order_and_durability(tmp_path, join):
    with network(4) as (server, public, *routers):
        routers[1].drop("ip protocol udp")
        second = server.behind(masquerade=False)
        one, two = (each.behind(masquerade=True) for each in routers)
        options = "--listen=0.0.0.0:9092", "--insecure", "--no-web", f"--data={tmp_path}"
        with serving(server, "up", *options) as up:
            address = f"{server.address}:9092"
            members = [
                join(one, "nat-1", address=address, data_port=7402),
                join(public, "public", address=address),
                join(two, "nat-2", address=address, data_port=7402),
                join(second, "second", address="172.17.0.1:9092"),
                join(server, "local", address=up["address"], insecure=False),
            ]
            exchange(members, (*LIVE, TOTAL))
            nat, near, other_nat, far, _ = members
            assert [path(nat, near), path(near, nat), path(near, other_nat)] == [
                "udp",
                "udp",
                "tcp",
            ]
            assert [path(nat, other_nat), path(near, far)] == ["tunnel"] * 2
            kept = Topic("kept", Fifo(), durability=TransientLocal())
            logged = Topic("logged", Fifo(), durability=Persistent())
            nat.writer(kept).write(b"last")
            writer = nat.writer(logged)
            writer.write(b"stored")
            writer.flush(DEADLINE_S)
            for each in (other_nat, far):
                assert each.reader(kept).take(DEADLINE_S).data == b"last"
                assert each.reader(logged, start="earliest").take(DEADLINE_S).data == b"stored"
            join.close()


def test_encrypted_members_behind_nats_and_one_that_moves(tmp_path, join):
    authority = Authority(tmp_path, "plant")
    files = {name: authority.issue(name) for name in ("server", "nat-1", "nat-2", "mobile")}
    cert, key = files["server"]
    tls = f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={authority.ca}"
    with network(4) as (server, mobile, *routers):
        hosts = [each.behind(masquerade=True) for each in routers]
        with serving(server, "bootstrap", "--listen=0.0.0.0:7400", "--first", *tls):
            members = [
                join(
                    host,
                    name,
                    bootstrap=f"{server.address}:7400",
                    listen=listen,
                    credentials=Credentials.load(
                        cert=files[name][0], key=files[name][1], ca=authority.ca
                    ),
                )
                for host, name, listen in (
                    (hosts[0], "nat-1", "0.0.0.0:0"),
                    (hosts[1], "nat-2", "0.0.0.0:0"),
                    (mobile, "mobile", f"{mobile.address}:0"),
                )
            ]
            exchange(members)
            nat, other_nat, mover = members
            assert [path(nat, mover), path(mover, nat)] == ["udp"] * 2
            assert path(nat, other_nat) == "tunnel"
            move(mobile, mover, nat)
            join.close()


def move(host, mover, other, order=LIVE[1]):
    """Change a member's address; its writer is reported as lost, and then continues."""
    events = queue.Queue()
    reader = other.reader("position", on_writer=events.put)
    writer = mover.writer(Topic("position", order))
    assert events.get(timeout=DEADLINE_S).reason == "matched"
    writer.wait_matched(1, DEADLINE_S)
    host.run(f"ip addr flush dev {INTERFACE}")
    host.run(f"ip addr add 10.77.0.99/24 dev {INTERFACE}")
    assert [events.get(timeout=DEADLINE_S).reason for _ in range(2)] == ["disconnected", "matched"]
    writer.wait_matched(1, DEADLINE_S)
    writer.write(b"moved")
    assert reader.take(DEADLINE_S).data == b"moved"


def test_ipv6_with_replicas_and_a_moving_ipv4_member(tmp_path, join):
    with network(4) as hosts:
        server, ana, ben, mobile = hosts
        for at, host in enumerate(hosts[:3], 1):
            host.run(f"ip addr add fd00:77::{at}/64 dev {INTERFACE} nodad")
        for host in (ana, ben):
            host.run(f"ip -4 addr flush dev {INTERFACE}")
        options = "--listen=[::]:9092", "--insecure", "--no-web", f"--data={tmp_path}"
        with serving(server, "up", *options, "--replicas=2"):
            members = [
                join(ana, "ana", address="[fd00:77::1]:9092"),
                join(ben, "ben", address="[fd00:77::1]:9092"),
                join(mobile, "mobile", address=f"{server.address}:9092"),
                join(server, "both", address=f"{server.address}:9092", listen="[::]:0"),
            ]
            exchange(members, (Fifo(), TOTAL))
            assert [path(*members[:2]), path(*members[2:])] == ["udp"] * 2
            move(mobile, members[2], members[3], TOTAL)
            logged = Topic("logged", Fifo(), durability=Persistent())
            writer = members[0].writer(logged)
            writer.write(b"stored")
            writer.flush(DEADLINE_S)
            assert members[2].reader(logged, start="earliest").take(DEADLINE_S).data == b"stored"
            join.close()


def test_a_seed_on_a_wildcard_serves_both_its_networks(join):
    with network(2) as (both, first):
        second = both.behind(masquerade=False)
        seeds = [f"{both.address}:7400"]
        members = [
            join(both, "seed", seeds=seeds, listen="0.0.0.0:7400"),
            join(first, "first", seeds=seeds, listen=f"{first.address}:0"),
            join(second, "second", seeds=["172.17.0.1:7400"], listen="172.17.0.2:0"),
        ]
        exchange(members)
        assert [path(members[0], each) for each in members[1:]] == ["udp"] * 2
        join.close()


def test_a_forged_datagram_does_not_redirect_a_member_s_traffic(join):
    with network(3) as (one, two, third):
        members = {"ana": f"{one.address}:7400", "ben": f"{two.address}:7400"}
        ana, ben = join(one, "ana", members=members), join(two, "ben", members=members)
        exchange([ana, ben], [Fifo()])
        endpoint = ben._inner._endpoint
        token = ana._inner._endpoint.connections.handshakes.tokens[ben.id]
        for host, presented in ((third, token), (one, bytes(16))):
            before = endpoint.unknown
            with host.entered(), socket.socket(type=socket.SOCK_DGRAM) as udp:
                udp.sendto(b"\xffOWH" + bytes(2) + presented, (two.address, 7400))
            deadline = time.monotonic() + DEADLINE_S
            while endpoint.unknown == before:
                assert time.monotonic() < deadline
                time.sleep(0.01)
        assert endpoint._addresses[ana.id] == (one.address, 7400)
        join.close()
