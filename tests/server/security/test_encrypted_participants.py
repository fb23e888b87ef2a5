"""Participants with credentials on loopback: secrecy, integrity, names and permissions."""

import socket
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from unittest.mock import Mock

import pytest
from certificates import Authority
from discovered import in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S
from protocol_harness.discovery_net import RecordingPeer
from service_harness.voter_groups import names_of_members

from orderwire import (
    Credentials,
    EndpointSettings,
    Fifo,
    LocalProtocolError,
    OrderwireError,
    Participant,
    PermissionDeniedError,
    Persistent,
    SelectiveTotal,
    Topic,
    TotalGroup,
    TotalGroupSettings,
    Trace,
    TransientLocal,
    sync,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.addresses import join_address, split_address
from orderwire.net.identity import Identity
from orderwire.net.security.records import Sealer, new_key
from orderwire.spool.upload.brokers import Brokers

pytestmark = pytest.mark.network

SECRET = b"the launch code."
TOPIC = Topic("private/plans", order=Fifo())
GUEST = Identity("guest", ("public/**",), ("public/**",), total_order=True)


@pytest.fixture
def ca(tmp_path):
    return Authority(tmp_path, "test")


@pytest.fixture
def capture(monkeypatch):
    """(socket, bytes, address, call) of everything that this process sends. All use the network."""
    monkeypatch.setenv("ORDERWIRE_LOCAL_LINK", "0")
    sent = []

    def tap(call):
        original = getattr(socket.socket, call)

        def send(self, data, *rest):
            parts = [*data] if call == "sendmsg" else [data]
            sent.extend((self, bytes(part), rest[-1] if rest else None, call) for part in parts)
            return original(self, parts if call == "sendmsg" else data, *rest)

        monkeypatch.setattr(socket.socket, call, send)

    for call in ("send", "sendto", "sendmsg"):
        tap(call)
    return sent


def leaks(capture):
    return any(SECRET in data or b"private/plans" in data for _, data, _, _ in capture)


def unchecked(credentials):
    """Credentials of a program that skips the checks on its own side."""
    return Credentials(credentials.server, credentials.client)


def multicast_group():
    return "239.77.1.9", split_address(free_members("port")["port"])[1]


@asynccontextmanager
async def group(settings=None, **credentials):
    members = free_members(*credentials)
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                Participant(name, members=members, credentials=own, settings=settings)
            )
            for name, own in credentials.items()
        ]


@asynccontextmanager
async def relay_with(credentials, **settings):
    options = RelaySettings(**settings)
    relay = await ChannelRelay.open(("127.0.0.1", 0), options, credentials=credentials)
    try:
        yield relay, SelectiveTotal(relay=join_address(*relay.address))
    finally:
        await relay.close()


async def exchange(sender, receivers, payloads=(SECRET,), topic=TOPIC):
    readers = [each.reader(topic) for each in receivers]
    writer = sender.writer(topic)
    await writer.wait_matched(len(readers), timeout_s=DEADLINE_S)
    for payload in payloads:
        await writer.drain()
        writer.write(payload)
    for reader in readers:
        assert [(await reader.read(timeout_s=DEADLINE_S)).data for _ in payloads] == list(payloads)
    return readers


def rejected(participant):
    counters = participant.counters
    return counters.altered_datagrams, counters.replayed_datagrams, counters.foreign_datagrams


@in_a_loop
async def test_a_capture_holds_payloads_only_without_credentials(ca, capture):
    settings = EndpointSettings(datagram_bytes_max=1_400)
    payloads = [SECRET * (60 + n % 9) for n in range(100)] + [SECRET * 50_000]
    async with group(settings, ana=ca.credentials("ana"), ben=ca.credentials("ben")) as (ana, ben):
        await exchange(ana, [ben], payloads)
        assert rejected(ben)[:2] == (0, 0)
    assert not leaks(capture)
    assert max(len(data) for _, data, to, _ in capture if to) <= 1_400
    async with group(settings, ana=None, ben=None) as (ana, ben):
        await exchange(ana, [ben], payloads)
    assert leaks(capture)


@in_a_loop
async def test_a_burst_of_datagrams_is_encrypted_and_uses_segmentation_offload(ca, capture):
    """A participant may send a burst on its TCP connection instead, so this uses endpoints."""
    addresses = dict(enumerate(map(split_address, free_members(*"01").values())))
    settings, received, ends = EndpointSettings(datagram_bytes_max=1_400), [], []
    async with AsyncExitStack() as stack:
        for me in addresses:
            own = ca.credentials(str(me))
            ends.append(await Endpoint.open(me, addresses, settings=settings, credentials=own))
            stack.push_async_callback(ends[me].close)
        channels = [endpoint.channel(1) for endpoint in ends]
        for channel in channels:
            channel.attach(
                lambda _, pdu, __: received.append(bytes(pdu)), pytest.fail, lambda: None
            )
        sender = ends[0]
        await until(lambda: all(endpoint.has_met_all for endpoint in ends))
        sender._paths[1].use(1_400)
        capture.clear()
        before = sender.sends
        channels[0].send(1, SECRET * 1_000)
        datagrams = [data for _, data, to, _ in capture if to]
        assert sender.sends - before == (1 if sender._udp.offload else len(datagrams))
        await until(lambda: received == [SECRET * 1_000])
    assert sum(map(len, datagrams)) > len(SECRET) * 1_000
    assert max(map(len, datagrams)) <= 1_400
    assert not leaks(capture)


@in_a_loop
async def test_multicast_is_encrypted_and_reaches_a_restricted_member(ca, capture):
    address = multicast_group()
    addresses = dict(enumerate(map(split_address, free_members(*"012").values())))
    settings, received = EndpointSettings(multicast=address), []
    async with AsyncExitStack() as stack:
        for me, identity in enumerate((Identity(publish=()), None, None)):
            own = ca.credentials(str(me), identity)
            endpoint = await Endpoint.open(me, addresses, settings=settings, credentials=own)
            stack.push_async_callback(endpoint.close)
            channel = endpoint.channel(1)
            channel.attach(
                lambda _, pdu, __: received.append(bytes(pdu)), pytest.fail, lambda: None
            )
        await until(lambda: endpoint.has_met_all)
        channel.broadcast(SECRET)
        await until(lambda: received == [SECRET] * 2)
    assert address in {to for _, _, to, _ in capture}
    assert not leaks(capture)


def resend_badly(capture, sizes):
    """Send one altered, one replayed and two foreign datagrams on each path with such a size."""
    paths = {(udp, to): data for udp, data, to, _ in capture[::-1] if to and len(data) in sizes}
    for (udp, to), data in paths.items():
        altered = data[:40] + bytes([data[40] ^ 1]) + data[41:]
        for bad in (altered, data, Sealer(new_key()).seal(b"forged"), b"plaintext"):
            udp.sendto(bad, to)


@in_a_loop
async def test_altered_replayed_and_foreign_datagrams_are_dropped_and_counted(ca, capture):
    async with group(ana=ca.credentials("ana"), ben=ca.credentials("ben")) as (ana, ben):
        [reader] = await exchange(ana, [ben], [SECRET * 40])
        resend_badly(capture, range(41, 1_000))
        await until(lambda: rejected(ben)[:2] == (1, 1) and rejected(ben)[2] >= 2)
        ana.writer(TOPIC).write(b"next")
        assert (await reader.read(timeout_s=DEADLINE_S)).data == b"next"


@pytest.mark.parametrize("multicast", [False, True])
@in_a_loop
async def test_the_relay_encrypts_and_counts_bad_datagrams(ca, capture, multicast):
    address = multicast_group() if multicast else None
    async with (
        relay_with(ca.credentials("relay"), multicast=address) as (relay, order),
        group(ana=ca.credentials("ana"), ben=ca.credentials("ben")) as (ana, ben),
    ):
        await exchange(ana, [ben], [SECRET * 40], Topic(TOPIC.name, order=order))
        resend_badly(capture, range(640, 8_192))
        await until(lambda: all(rejected(ben)))
        await until(lambda: all(relay.counters[why] for why in ("altered", "replayed", "foreign")))
    assert not leaks(capture)


@in_a_loop
async def test_a_restarted_member_gets_new_keys(ca, capture):
    members = free_members("ana", "ben")
    key_ids = []
    async with Participant("ben", members=members, credentials=ca.credentials("ben")) as ben:
        own, address = ca.credentials("ana"), split_address(members["ben"])
        for _ in range(2):
            capture.clear()
            async with Participant("ana", members=members, credentials=own) as ana:
                await exchange(ana, [ben])
            key_ids += {data[1:5] for _, data, to, _ in capture if to == address}
    assert len(set(key_ids)) == len(key_ids) >= 2


def test_blocking_participants_discover_each_other_and_encrypt(ca, capture):
    own = ca.credentials("lab")
    with (
        sync.Participant("ana@lab", credentials=own) as ana,
        sync.Participant("ben@lab", credentials=own) as ben,
    ):
        reader, writer = ben.reader(TOPIC), ana.writer(TOPIC)
        writer.wait_matched(timeout_s=DEADLINE_S)
        writer.write(SECRET)
        assert reader.take(DEADLINE_S).source == "ana@lab"
    assert not leaks(capture)


@pytest.mark.parametrize("name", ["ana", "zoe"])  # the lower name connects to the higher
@pytest.mark.parametrize("fault", ["name", "plain", "foreign", "expired"])
@in_a_loop
async def test_a_refused_peer_is_explained(ca, tmp_path, caplog, name, fault):
    theirs = unchecked(ca.credentials("eve"))
    messages = [f"claims to be {name!r}, but its certificate is for 'eve'"]
    if fault == "plain":
        theirs = None
        messages = ["has no credentials", "does not use TLS" if name == "ana" else "not complete"]
    elif fault != "name":
        expired = fault == "expired"
        files = ca.issue(name, days=-0.5) if expired else Authority(tmp_path, "other").issue(name)
        for context in (theirs.server, theirs.client):
            context.load_cert_chain(*files)
        messages = ["has expired" if expired else "not trusted", "rejected this member's cert"]
    async with group(ben=ca.credentials("ben"), **{name: theirs}) as (ben, _):
        await until(lambda: all(message in caplog.text for message in messages))
        assert ben.connected == ()


@in_a_loop
async def test_discovery_explains_a_refusal(ca, tmp_path, caplog):
    ours, foreign = ca.credentials("ana"), Authority(tmp_path, "other").credentials("eve")
    for server, client, message in (
        (ours, None, "does not use TLS"),
        (None, foreign, "has no credentials"),
        (ours, foreign, "not trusted"),
    ):
        ana, eve = [await RecordingPeer.open(credentials=own) for own in (server, client)]
        eve.transport.post(ana.address, b"hello")
        await until(lambda: message in caplog.text and eve.transport.last_failure)  # noqa: B023
        assert any(each in eve.transport.last_failure for each in ("certificate", "not use TLS"))
        await ana.transport.close()
        await eve.transport.close()


@in_a_loop
async def test_the_own_certificate_is_checked_at_once(ca):
    own = ca.credentials("guest", GUEST)
    with pytest.raises(PermissionDeniedError, match="certificate for 'guest'"):
        Participant("ana", credentials=own)
    async with group(guest=own) as (guest,):
        with pytest.raises(PermissionDeniedError, match="cannot publish to 'private/plans'"):
            guest.writer(TOPIC)
        with pytest.raises(PermissionDeniedError, match=r"cannot subscribe .* allows 'public/"):
            guest.reader("private/*", order=Fifo())
        guest.reader("**", order=Fifo())


@pytest.mark.parametrize("kind", ["fifo", "total", "history"])
@in_a_loop
async def test_the_other_side_enforces_permissions(ca, kind):
    own = unchecked(ca.credentials("guest", GUEST))
    async with (
        relay_with(ca.credentials("relay")) as (_, total),
        group(ana=ca.credentials("ana"), guest=own) as people,
    ):
        qos = {"order": total if kind == "total" else Fifo()}
        if kind == "history":
            qos["durability"] = TransientLocal()
        topics = [Topic(name, **qos) for name in ("private/a", "public/a")]
        writers = [[each.writer(topic) for topic in topics] for each in people]
        for private, _ in writers:
            private.write(b"before")
        readers = [[each.reader(topic, own=False) for topic in topics] for each in people]
        for _, public in writers:
            await public.wait_matched(timeout_s=DEADLINE_S)
        writers[1][0]._outlet.set_readers(people[0].id, 1)  # the guest ignores Ana's refusal
        for private, public in writers:
            private.write(b"denied")
            public.write(b"allowed")
        for private, public in readers:
            assert (await public.read(timeout_s=DEADLINE_S)).data == b"allowed"
            assert private.counters.delivered == 0


@in_a_loop
async def test_a_group_with_voters_is_encrypted_and_keeps_the_permissions(ca, capture, caplog):
    order = SelectiveTotal(voters=("ana", "ben"), session_ms=30_000)
    camera = ca.credentials("cam", Identity("cam", ("video",), ()))
    async with group(
        ana=ca.credentials("ana"),
        ben=ca.credentials("ben"),
        guest=ca.credentials("guest", GUEST),
        cam=camera,
        **{"other@cam": unchecked(camera)},
    ) as (ana, ben, guest, cam, careless):
        await exchange(ana, [ben], topic=Topic("private/plans", order))
        await exchange(guest, [ana, ben], topic=Topic("public/a", order))
        with pytest.raises(PermissionDeniedError):
            guest.writer(Topic("private/plans", order))
        with pytest.raises(LocalProtocolError, match="a voter relays all"):
            guest.writer(Topic("public/a", SelectiveTotal(voters=["guest"], group="own")))
        with pytest.raises(LocalProtocolError, match="--total-order"):
            cam.writer(Topic("video", order))
        careless.writer(Topic("video", order))
        await until(lambda: "does not allow its role" in caplog.text)
        assert names_of_members(ana) == ["ana", "ben", "guest"]
    assert not leaks(capture)


@in_a_loop
async def test_the_relay_explains_a_refusal(ca, tmp_path):
    async with relay_with(ca.credentials("relay")) as (_, order):
        for own, message in (
            (None, "requires credentials"),
            (ca.credentials("cam", Identity("cam", ("video",), ())), "--total-order"),
            (Authority(tmp_path, "other").credentials("eve"), "not trusted"),
        ):
            settings = TotalGroupSettings(credentials=own)
            with pytest.raises(LocalProtocolError, match=message):
                await TotalGroup.join(order.relay, me=0, members=1, settings=settings)


@in_a_loop
async def test_a_certificate_without_a_name_is_shared_and_no_certificate_uses_a_plain_relay(ca):
    shared = ca.credentials("members", Identity())
    async with relay_with(None) as (relay, order):
        for credentials in (ca.credentials("ana"), shared):
            settings = TotalGroupSettings(credentials=credentials)
            with pytest.raises(TimeoutError, match="the relay needs --tls-cert"):
                await TotalGroup.join(order.relay, me=0, members=1, settings=settings, wait_s=0.2)
        assert not relay.counters
    async with (
        relay_with(ca.credentials("relay")) as (_, order),
        group(ana=shared, ben=shared) as (ana, ben),
    ):
        await exchange(ana, [ben], topic=Topic("chat", order=order))


@in_a_loop
async def test_permissions_apply_to_requests_and_replies(ca):
    handled = []

    def handler(request):
        handled.append(request.topic)
        return b"done"

    async with group(
        ana=ca.credentials("ana"),
        guest=ca.credentials("guest", GUEST),
        rogue=unchecked(ca.credentials("rogue", Identity("rogue", GUEST.publish, GUEST.subscribe))),
    ) as (ana, guest, rogue):
        with pytest.raises(PermissionDeniedError, match="permission to publish"):
            await guest.request("private/ana")
        with pytest.raises(PermissionDeniedError, match="permission to subscribe"):
            guest.responder("private/guest", handler)
        for caller, server in ((rogue, ana), (ana, rogue)):
            server.responder(f"*/{server.name}", handler)
            await caller.wait_responders(f"public/{server.name}", timeout_s=DEADLINE_S)
            with pytest.raises((TimeoutError, OrderwireError)):
                await caller.request(f"private/{server.name}", timeout_s=0.1)
            assert (
                await caller.request(f"public/{server.name}", timeout_s=DEADLINE_S)
            ).data == b"done"
    assert handled == ["public/ana", "public/rogue"]


@in_a_loop
async def test_a_false_name_is_ignored_in_a_total_order_group(ca, caplog):
    async with (
        relay_with(ca.credentials("relay")) as (_, order),
        group(ana=ca.credentials("ana"), ben=unchecked(ca.credentials("eve"))) as people,
    ):
        for each in people:
            each.reader("**", order=order)
        await until(lambda: caplog.text.count("no certificate for that name") == 2)


@pytest.mark.parametrize("own", ["other", "none", "only"])
@in_a_loop
async def test_wait_matched_names_mismatched_credentials(own, ca, tmp_path, monkeypatch):
    monkeypatch.setenv("ORDERWIRE_RUNTIME_DIR", str(tmp_path))
    first = None if own == "only" else ca.credentials("ana")
    second = None if own == "none" else Authority(tmp_path, "other").credentials("ben")
    async with (
        Participant("ana", credentials=first) as ana,
        Participant("ben", credentials=second) as ben,
    ):
        await until(
            lambda: ana.matching.connection_failures() and ben.matching.connection_failures()
        )
        for each in (ben.writer(TOPIC), ben.reader(Topic("t", Fifo())), ana.writer(TOPIC)):
            with pytest.raises(TimeoutError, match=r"connection failed .*(credentials|same CA)"):
                await each.wait_matched(timeout_s=0)


@in_a_loop
async def test_brokers_on_other_hosts_need_tls(ca, monkeypatch):
    sink = Mock()
    monkeypatch.setattr("orderwire.trace.publish.TopicSink", sink)
    monkeypatch.setattr(Brokers, "client", Mock(side_effect=AssertionError))
    remote, tls = "broker.invalid:9092", {"security.protocol": "sasl_ssl"}
    trace = Trace(run="r", brokers=remote)
    ana = partial(
        Participant, "ana", members=free_members("ana"), credentials=ca.credentials("ana")
    )
    async with ana(brokers=remote) as plain:
        for create in (plain.writer, plain.reader):
            with pytest.raises(LocalProtocolError, match="topic 't' is not encrypted"):
                create(Topic("t", Fifo(), durability=Persistent()))
    with pytest.raises(LocalProtocolError, match="the trace is not encrypted"):
        await ana(trace=trace, brokers="other.invalid:9092", broker_config=tls).__aenter__()
    async with ana(trace=trace, broker_config=tls | {"linger.ms": 1}):
        assert sink.call_args.kwargs == {"producer_settings": tls}


@pytest.mark.parametrize(
    ("secured", "mtu", "warning"),
    [(False, 0, "UDP does not reach member"), (True, 1_280, "large datagrams do not reach member")],
)
@in_a_loop
async def test_total_order_bypasses_a_black_hole(secured, mtu, warning, ca, monkeypatch, caplog):
    def send(udp, data, address, original=socket.socket.sendto):
        return original(udp, data, address) if len(data) <= mtu - 28 else len(data)

    monkeypatch.setattr(socket.socket, "sendto", send)
    monkeypatch.setattr("orderwire.net.datagram._enable_offload", lambda _: False)
    monkeypatch.setattr("orderwire.messaging.transport.endpoint.datagram_bytes", lambda _: 1_472)
    monkeypatch.setattr(
        "orderwire.messaging.transport.stream.PeerStream.is_near", False
    )  # bursts use datagrams
    own = {name: ca.credentials(name) if secured else None for name in ("relay", "ana", "ben")}
    async with relay_with(own.pop("relay")) as (_, order), group(**own) as (ana, ben):
        await exchange(ana, [ben], [SECRET * 82, SECRET, SECRET * 6_000], Topic("t", order))
    assert f"{warning} relay" in caplog.text
