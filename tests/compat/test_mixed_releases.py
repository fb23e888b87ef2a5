"""Members of earlier releases, taken from the git history, interoperate with those of this one.

Two processes, `old` and `new`, serve all tests. A test fails if a member or a server logs a
warning or an error that the test did not expect.
"""

import contextlib
import functools
import itertools
import json
import os
import pickle
import signal
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest
import released
from bridge_harness.processes import ROBOT_PYTHON
from broker_harness.cluster_client import until
from certificates import Authority
from loopback import free_members
from polling import DEADLINE_S

from orderwire.aio.child_process import reap, spawn
from orderwire.aio.zookeeper.server import managed_zookeeper

pytestmark = [pytest.mark.network, pytest.mark.needs("git")]
OLD_RELEASES = [
    *released.RELEASES[2:-1],
    released.RELEASES[-1],
]
"""Wire version 4 began with 0.3.0. CI runs the newest release."""
NAMES = ("old", "new")
CONTENT = ("key", "headers", "data")
SETUPS = [
    f"{method}{encrypted}"
    for method in ("local", "bootstrap old", "bootstrap new", "static old", "static new")
    for encrypted in ("", " encrypted")
]
"""How the members find each other, and the release of the bootstrap server or the relay."""
ZOOKEEPER_SETUPS = ["zookeeper old", "zookeeper new"]
LINKS = ["local", "local encrypted"]
"""For behaviour that does not depend on how the members found each other."""


def messages(*sizes):
    """Seeded (key, headers, data) tuples. Every third has a key and a header."""
    random = Random(len(sizes))
    return [
        (*((b"k%d" % n, {"h": b"\xff"}) if n % 3 == 0 else (None, {})), random.randbytes(size))
        for n, size in enumerate(sizes)
    ]


BURST = messages(*[20] * 300)
SIZES = messages(0, 1, 1_400, 30_000, 65_536, 65_537, 10, 300_000, 10)
"""Single datagrams, segments, and messages that take the stream, with small ones between them."""


class Remote:
    """An object in a process that runs `member.py`."""

    def __init__(self, process, number=0):
        self._process, self._number = process, number

    def __getattr__(self, attribute):
        if attribute.startswith("_"):
            raise AttributeError(attribute)
        return self._request(attribute, (), {})

    def __call__(self, *arguments, **options):
        return self._request(None, arguments, options)

    def _request(self, *request):
        process = self._process

        class Requests(pickle.Pickler):
            def persistent_id(self, value):
                return value._number if isinstance(value, Remote) else None

        class Responses(pickle.Unpickler):
            def persistent_load(self, number):
                return Remote(process, number)

        Requests(process.stdin).dump((self, *request))
        process.stdin.flush()
        value, error = Responses(process.stdout).load()
        if error:
            raise RuntimeError(error)
        return value


class Processes:
    """The members' processes, and servers of either release that start on first use."""

    def __init__(self, release, folder, stack):
        self.old_release = release
        self._folder, self._stack, self._logs = folder, stack, {}
        self._sources = {
            "old": released.check_out(release, folder),
            "new": Path(__file__).parents[2] / "src",
        }
        authority = Authority(folder, "plant")
        self.certificates = {
            name: dict(zip(("cert", "key"), map(str, authority.issue(name)), strict=True))
            | {"ca": str(authority.ca)}
            for name in (*NAMES, "server")
        }
        script = Path(__file__).with_name("member.py")
        self.members = {
            "old": self._start("old", "old", script),
            "new": self._start("new", "new", script, python=ROBOT_PYTHON),
        }
        self.shared_server = functools.cache(self.server)

    def _start(self, label, release, *arguments, python=sys.executable):
        log = self._folder / f"{len(self._logs)} {label}.log"
        env = {"PYTHONPATH": str(self._sources[release]), "ORDERWIRE_RUNTIME_DIR": self._folder}
        env["DEADLINE_S"] = str(DEADLINE_S)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = spawn([python, *arguments], log, env=os.environ | env, **pipes)
        self._stack.callback(reap, process)
        self._logs[log] = self._stack.enter_context(log.open())
        return process

    def server(self, release, command, *options, encrypted=False):
        """Start a server, and return its address."""
        options += ("--listen=127.0.0.1:0", "--json", "--log-level=warning")
        if command != "channel":
            state = "--state" if command == "bootstrap" else "--data"
            options += (f"{state}={self._folder}/{command}-{len(self._logs)}",)
        if encrypted:
            options += tuple(f"--tls-{k}={v}" for k, v in self.certificates["server"].items())
        process = self._start(f"{release} {command}", release, "-m", "orderwire", command, *options)
        line = process.stdout.readline()
        assert line, self.logged()
        return json.loads(line)["listen"]

    @functools.cached_property
    def zookeeper(self):
        return self._stack.enter_context(managed_zookeeper(self._folder / "zookeeper")).address

    def logged(self):
        """The lines that any process has written to standard error since the last call."""
        return [f"{path.stem}: {line}" for path, file in self._logs.items() for line in file]

    def assert_quiet(self):
        logged = self.logged()
        assert not logged, "".join(logged)


class Member:
    """A participant in one of the two processes."""

    def __init__(self, name, process, options):
        self.name, self.pid, self.options = name, process.pid, options
        self.module = Remote(process)
        self.api = self.module.orderwire
        self.participant = None

    def join(self, **options):
        self.participant, self.events = self.module.join(self.name, **self.options, **options)

    def leave(self):
        if self.participant is not None:
            self.participant.close()
            self.participant = None

    def topic(self, name, order=("Fifo", {}), durability=("Volatile", {}), **options):
        """`order` and `durability` are the name of a class and its arguments."""
        order, durability = (getattr(self.api, kind)(**how) for kind, how in (order, durability))
        return self.api.Topic(name, order=order, durability=durability, **options)

    def reader(self, *topic, **options):
        return self.participant.reader(self.topic(*topic), **options)

    def writer(self, *topic, matched=True, **options):
        writer = self.participant.writer(self.topic(*topic, **options))
        if matched:
            writer.wait_matched(1, DEADLINE_S)
        return writer

    def publish(self, writer, content):
        self.module.write(writer, content)
        assert writer.flush(DEADLINE_S) == {}

    def take(self, reader, count, fields=CONTENT):
        return self.module.take(reader.take, count, fields)

    def next_event(self):
        return self.events.get(timeout=DEADLINE_S)


@pytest.fixture(scope="module", params=OLD_RELEASES)
def processes(request, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        started = Processes(request.param, tmp_path_factory.mktemp("mixed"), stack)
        yield started
        for process in started.members.values():
            process.stdin.close()
            assert process.wait(DEADLINE_S) == 0
        started.assert_quiet()


@pytest.fixture
def connect(processes):
    """Return a function that opens both members in a setup. It returns them in both directions."""
    members = []

    def connect(setup, *, join=True, **options):
        method, *words = setup.split()
        encrypted = "encrypted" in words
        if method == "bootstrap":
            options[method] = processes.shared_server(words[0], method, encrypted=encrypted)
        elif method == "static":
            options["members"] = free_members(*NAMES)
        elif method == "zookeeper":
            options[method] = processes.zookeeper
        for name, process in processes.members.items():
            certificate = processes.certificates[name] if encrypted else None
            members.append(Member(name, process, options | {"certificate": certificate}))
            if join:
                members[-1].join()
        return list(itertools.permutations(members))

    yield connect
    for member in members:
        member.leave()
    processes.assert_quiet()


def exchange(directions, order):
    """Send a single message, a burst, a batch and all sizes in each direction."""
    batch = [b"%d" % n for n in range(50)]
    arrange = (lambda rows: sorted(rows, key=repr)) if order[0] == "Unordered" else list
    topics = [(f"{order[0]}/{source.name}", order) for source, _ in directions]
    readers = [sink.reader(*topic) for (_, sink), topic in zip(directions, topics, strict=True)]
    for (source, sink), topic, reader in zip(directions, topics, readers, strict=True):
        writer = source.writer(*topic)
        for content in (messages(10), BURST, SIZES):
            source.publish(writer, content)
            taken = sink.take(reader, len(content), (*CONTENT, "source", "dropped_before"))
            assert arrange(taken) == arrange([(*each, source.name, 0) for each in content])
        writer.write_many(batch)
        assert writer.flush(DEADLINE_S) == {}
        assert arrange(sink.take(reader, 50, ["data"])) == arrange([(each,) for each in batch])
        assert reader.pending == 0


def test_each_process_runs_its_own_release(connect, processes):
    (old, new), _ = connect("local")
    assert old.module.origin() == [processes.old_release]
    (version,) = new.module.origin()
    assert version not in released.RELEASES


@pytest.mark.parametrize("setup", SETUPS + ZOOKEEPER_SETUPS)
def test_every_order_and_size(setup, connect, processes):
    directions = connect(setup)
    for order in (("Unordered", {}), ("Fifo", {}), ("DeltaCausal", {"lifetime_ms": 60_000})):
        exchange(directions, order)
    method, *words = setup.split()
    if method == "static":
        relay = processes.server(words[0], "channel", encrypted="encrypted" in words)
        exchange(directions, ("SelectiveTotal", {"relay": relay}))
    elif method == "zookeeper":
        options = (f"--zookeeper={processes.zookeeper}", f"--group={words[0]}")
        processes.server(words[0], "channel", *options)
        exchange(directions, ("SelectiveTotal", {"group": words[0], "session_ms": 20_000}))


@pytest.mark.parametrize("setup", [each for each in SETUPS if not each.startswith("static")])
def test_a_program_that_writes_once_reaches_a_reader_of_the_other_release(
    setup, connect, processes
):
    for source, sink in connect(setup):
        if source.name == "old" and processes.old_release != "0.7.0":
            continue  # not all earlier writers wait for the announcements when they open
        reader = sink.reader(source.name)
        until(lambda it=source: it.name in it.module.announced(it.participant), "the reader")
        source.leave()
        source.join()
        # Unless it connects to all, 0.7.0 skips a reader between its handshake and its match.
        waits = source.name == "old" and setup in ("bootstrap old", "bootstrap new")
        assert source.writer(source.name, matched=waits).write(b"once") is not None
        source.leave()
        assert sink.take(reader, 1, ["data"]) == [(b"once",)]
        source.join()


@pytest.mark.parametrize("setup", ["bootstrap old", "bootstrap new"])
def test_a_member_of_an_older_release_is_sought_without_a_common_topic(setup, connect):
    (old, new), _ = connect(setup)
    until(lambda: "old" in new.participant.members, "the old member")
    assert not new.participant.connected
    new.module.connect_to_all(new.participant)
    until(lambda: old.participant.connected == ("new",), "the connection")


@pytest.mark.parametrize("setup", [each for each in SETUPS if not each.startswith("static new")])
def test_either_member_leaves_cleanly_and_returns(setup, connect, processes):
    directions = connect(setup)
    for stayer, leaver in directions:
        reader, news = stayer.reader("farewell"), leaver.reader("news")
        writer = stayer.writer("news")
        stayer.publish(writer, BURST)
        assert leaver.take(news, len(BURST)) == BURST
        assert stayer.next_event() == (leaver.name, True)
        leaver.module.write(leaver.writer("farewell"), BURST)
        assert leaver.participant.flush(DEADLINE_S) == {}
        if stayer.name == "old" and processes.old_release == "0.3.0":
            # It reports a loss if the goodbye overtakes the reader's closing.
            news.close()
            until(lambda writer=writer: writer.matched == 0, "the reader to close")
        leaver.leave()
        assert stayer.take(reader, len(BURST)) == BURST
        assert stayer.next_event() == (leaver.name, False)
        assert writer.write(b"to no reader") is None
        assert writer.flush(DEADLINE_S) == {}  # a crashed member would be reported here
        leaver.join()
        news = leaver.reader("news")
        writer.wait_matched(1, DEADLINE_S)
        stayer.publish(writer, BURST)
        assert leaver.take(news, len(BURST)) == BURST
        assert stayer.next_event() == (leaver.name, True)
        for each in (reader, news, writer):
            each.close()


@pytest.mark.parametrize("setup", LINKS)
def test_transient_local_history_precedes_live_samples(setup, connect):
    for source, sink in connect(setup):
        topic = (source.name, ("Fifo", {}), ("TransientLocal", {"depth": 1}))
        kept = [(b"small", {"h": b"\xff"}, b"2"), (b"large", {}, SIZES[-2][2])]
        writer = source.writer(*topic, matched=False)
        source.publish(writer, [(b"small", {}, b"1"), *kept])
        reader = sink.reader(*topic)
        assert sink.take(reader, 2, (*CONTENT, "replayed")) == [(*each, True) for each in kept]
        writer.wait_matched(1, DEADLINE_S)
        source.publish(writer, BURST)
        taken = sink.take(reader, len(BURST), (*CONTENT, "replayed"))
        assert taken == [(*each, False) for each in BURST]


@pytest.mark.parametrize(("broker", "partitions"), [("old", None), ("new", 3)])
def test_persistent_topics_and_positions(broker, partitions, connect, processes):
    for source, sink in connect("local", brokers=processes.server(broker, "broker")):
        topic = (source.name, ("Fifo", {}), ("Persistent", {"partitions": partitions}))
        schema = source.api.Schema("Blob", "raw", "text", b"any bytes")
        writer = source.writer(*topic, matched=False, schema=schema)
        source.publish(writer, SIZES)
        reader = sink.reader(*topic, start=sink.api.Position(source.name))
        assert sink.take(reader, len(SIZES), (*CONTENT, "replayed")) == [(*m, True) for m in SIZES]
        writer.wait_matched(1, DEADLINE_S)
        source.publish(writer, BURST)
        assert sink.take(reader, 100) == BURST[:100]
        reader.commit(DEADLINE_S)
        reader.close()
        resumed = source.reader(*topic, start=source.api.Position(source.name))
        assert source.take(resumed, len(BURST) - 101) == BURST[100:-1]
        assert resumed.take(DEADLINE_S).schema.definition == b"any bytes"


@pytest.mark.parametrize("broker", NAMES)
@pytest.mark.parametrize(  # 0.3.0 has neither spools nor shared Kafka topics
    "processes", OLD_RELEASES[1:], indirect=True
)
def test_a_spooled_backlog_reaches_a_shared_kafka_topic(broker, connect, processes, tmp_path):
    directions = connect("local", join=False)
    durability = ("Persistent", {"kafka_topic": "fleet"})
    content = {
        name: [(f"{name}/topic{n % 2}", *each[1:]) for n, each in enumerate(SIZES)]
        for name in NAMES
    }
    for source, _ in directions:
        source.join(brokers=free_members("away")["away"], spool=str(tmp_path / source.name))
        writer = source.writer(f"{source.name}/*", ("Fifo", {}), durability, matched=False)
        source.module.write(writer, content[source.name])
        source.leave()
    processes.logged()  # the warnings about the outage
    address = processes.server(broker, "broker")
    for source, _ in directions:
        source.join(brokers=address, spool=str(tmp_path / source.name))
    for source, sink in directions:
        assert source.participant.flush(DEADLINE_S) == {}
        reader = sink.participant.reader(
            f"{source.name}/*", order=sink.api.Fifo(), start="earliest"
        )
        assert sink.take(reader, len(SIZES), ("topic", "headers", "data")) == content[source.name]
    assert len(released.log_content(address)["fleet"]) == 2 * len(SIZES)
    assert [line for line in processes.logged() if "uploading" not in line] == []


@pytest.mark.parametrize("setup", [*LINKS, "static"])
def test_requests_replies_and_handler_errors(setup, connect, processes):
    for caller, responder in connect(setup):
        responder.participant.responder(responder.name, responder.module.reverse)
        caller.participant.wait_responders(responder.name, 1, DEADLINE_S)
        for _, _, data in SIZES[1:]:
            reply = caller.participant.request(responder.name, data, timeout_s=DEADLINE_S)
            assert (reply.source, reply.data) == (responder.name, data[::-1])
        processes.assert_quiet()
        with pytest.raises(RuntimeError, match=r"HandlerError: .*nothing to reverse"):
            caller.participant.request(responder.name, b"", timeout_s=DEADLINE_S)
        until(
            lambda: any("ValueError: nothing to reverse" in line for line in processes.logged()),
            "the responder has not logged the handler's traceback",
        )


@pytest.mark.parametrize("setup", LINKS)
def test_a_frozen_reader_blocks_the_writer_and_misses_nothing(setup, connect):
    for source, sink in connect(setup):
        reader = sink.reader(source.name)
        writer = source.writer(source.name, slow_member="block")
        os.kill(sink.pid, signal.SIGSTOP)
        try:
            count = source.module.fill(writer, 100_000)
        finally:
            os.kill(sink.pid, signal.SIGCONT)
        assert writer.flush(DEADLINE_S) == {}
        taken = sink.take(reader, count, ("key", "dropped_before"))
        assert taken == [(b"%d" % number, 0) for number in range(count)]


def test_a_reader_that_overflows_counts_what_it_drops(connect, processes):
    for source, sink in connect("local"):
        reader = sink.reader(source.name, queue_samples_max=10)
        marker = sink.reader(f"{source.name}/end")
        source.publish(source.writer(source.name), BURST)
        source.publish(source.writer(f"{source.name}/end"), messages(1))
        sink.take(marker, 1)
        taken = sink.take(reader, 10, (*CONTENT, "dropped_before"))
        assert [each[:3] for each in taken] == BURST[-10:]
        assert sum(each[3] for each in taken) == reader.counters.dropped == len(BURST) - 10
        assert {"is too slow" in line for line in processes.logged()} == {True}


@pytest.mark.parametrize("setup", LINKS)
def test_a_holding_reader_blocks_an_old_writer_and_misses_nothing(setup, connect):
    (old, new), _ = connect(setup)
    reader = new.reader("jobs", overflow=new.api.Overflow.HOLD, queue_samples_max=10)
    writer = old.writer("jobs")
    count = old.module.fill(writer, 20_000)
    taken = new.take(reader, count, ("key", "dropped_before"))
    assert taken == [(b"%d" % number, 0) for number in range(count)]
    assert writer.flush(DEADLINE_S) == {}


@pytest.mark.parametrize("relay", NAMES)
def test_a_slow_total_order_reader_misses_nothing(relay, connect, processes):
    directions = connect("static")
    order = ("SelectiveTotal", {"relay": processes.server(relay, "channel")})
    readers = [
        sink.module.slow_reader(
            sink.participant, sink.topic(source.name, order), queue_samples_max=10
        )
        for source, sink in directions
    ]
    content = messages(*[2_000] * 300)
    for (source, sink), get in zip(directions, readers, strict=True):
        source.publish(source.writer(source.name, order), content)
        assert sink.module.take(get, len(content), CONTENT) == content


def test_an_idle_link_stays_connected(connect):
    silence_s = 3
    directions = connect("local", join=False)
    for member in directions[0]:
        member.join(settings=member.api.EndpointSettings(silence_s=silence_s))
    readers = [sink.reader(source.name) for source, sink in directions]
    writers = [source.writer(source.name) for source, _ in directions]
    time.sleep(2 * silence_s)  # without responses to its probes, a member would now give up
    for (source, sink), writer, reader in zip(directions, writers, readers, strict=True):
        source.publish(writer, BURST)
        assert sink.take(reader, len(BURST)) == BURST
        assert source.next_event() == (sink.name, True)
        assert source.events.empty()


@pytest.mark.parametrize("kind", ["Fifo", "SelectiveTotal"])
def test_a_reopened_reader_gets_nothing_that_an_old_writer_sent_to_the_closed_one(
    kind, connect, processes
):
    (old, new), _ = connect("static")
    order = (kind, {} if kind == "Fifo" else {"relay": processes.server("old", "channel")})
    full = new.reader("jobs", order, overflow=new.api.Overflow.HOLD, queue_samples_max=1)
    first, writer = new.reader("map", order), old.writer("map", order)
    old.writer("jobs", order).write(b"keeps later samples in flight")
    until(lambda: full.pending, "the holding reader is not full")
    writer.write(b"for the closed reader")
    first.close()
    until(lambda: not writer.matched, "the closed reader is still matched")
    assert writer.write(b"skipped") is None
    second = new.reader("map", order)
    writer.wait_matched(1, DEADLINE_S)
    writer.write(b"first")
    full.close()
    assert new.take(second, 1, ("data", "dropped_before")) == [(b"first", 0)]


def test_a_persistent_total_order_is_the_same_live_and_replayed(connect, processes):
    (old, new), _ = connect("static", brokers=processes.server("new", "broker"))
    order = ("SelectiveTotal", {"relay": processes.server("new", "channel")})
    topic = "ledger", order, ("Persistent", {})
    live = new.reader(*topic)
    writers = [each.writer(*topic) for each in (old, new)]
    content = messages(*[10, 10_000, 10_000] * 4)
    for writer, (key, headers, data) in zip(itertools.cycle(writers), content):
        writer.write(data, key=key, headers=headers)
        assert new.take(live, 1) == [(key, headers, data)]
    for writer in writers:
        writer.flush(DEADLINE_S)
    for each in old, new:
        assert each.take(each.reader(*topic, start="earliest"), len(content)) == content
        assert each.participant.counters.malformed == 0
