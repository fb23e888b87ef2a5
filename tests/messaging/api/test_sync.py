"""The blocking API and typed topics, between participants on loopback."""

import dataclasses
import io
import pickle
import queue
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import numpy as np
import pytest
from discovered import in_a_loop
from loopback import free_members
from polling import DEADLINE_S
from snippets import ROOT, snippets
from view_cluster import until

from orderwire import ClosedError, Fifo, LocalProtocolError, PayloadTypeError, Topic
from orderwire.sync import Participant

pytestmark = pytest.mark.network

NEWS = Topic("news", Fifo())
ALONE = {"ana": "127.0.0.1:0"}


@dataclasses.dataclass
class Reading:
    sensor: str
    value: float


class Batch(msgspec.Struct):
    readings: list[Reading]
    raw: bytes


@pytest.fixture
def pair():
    members = free_members("ana", "ben")
    with Participant("ana", members=members) as ana, Participant("ben", members=members) as ben:
        yield ana, ben


def connect(pair, topic=NEWS, **options):
    writer, reader = pair[0].writer(topic), pair[1].reader(topic, **options)
    writer.wait_matched(timeout_s=DEADLINE_S)
    return writer, reader


def python(code, *arguments):
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_threads_share_a_writer_and_a_reader(pair):
    writer, reader = connect(pair)
    payloads = [b"%d" % number for number in range(600)]
    with ThreadPoolExecutor(3) as writing, ThreadPoolExecutor(3) as taking:
        taken = taking.map(reader.take, [DEADLINE_S] * len(payloads))
        numbers = [written.number for written in writing.map(writer.write, payloads)]
        assert {s.number: s.data for s in taken} == dict(zip(numbers, payloads, strict=True))
    assert sorted(numbers) == list(range(600))


def test_take_polls_times_out_and_iterates(pair):
    writer, reader = connect(pair)
    for timeout_s in (0, 0.01):
        with pytest.raises(TimeoutError, match="no sample on 'news'"):
            reader.take(timeout_s)
    writer.write_many(map(str.encode, "abc"))
    writer.flush(DEADLINE_S)
    assert reader.take(0).data == b"a"
    reader.close()
    assert [sample.data for sample in reader] == [b"b", b"c"]


def test_write_waits_for_buffer_space(pair):
    resume = threading.Event()
    writer, _ = connect(pair, callback=lambda _: resume.wait(DEADLINE_S), in_thread=False)
    try:
        with pytest.raises(TimeoutError, match="nothing was sent"):
            all(writer.write(bytes(500_000), timeout_s=0.01) for _ in range(500))
    finally:
        resume.set()
    assert writer.write(b"last", timeout_s=DEADLINE_S) is not None
    writer.flush(DEADLINE_S)
    assert pair[1].counters.delivered == pair[0].counters.written


def test_a_callback_can_write(pair):
    replying, replies = connect(pair[::-1], Topic("replies", Fifo()))
    writer, _ = connect(pair, callback=lambda sample: replying.write(sample.data.upper()))
    writer.write(b"ping")
    assert replies.take(DEADLINE_S).data == b"PING"


def test_blocking_in_the_background_thread_is_refused(pair):
    errors = queue.Queue()
    writer, _ = connect(
        pair,
        callback=lambda _: pair[1].flush(),
        on_error=lambda error, _: errors.put(error),
        in_thread=False,
    )
    writer.write(b"")
    assert "deadlock" in str(errors.get(timeout=DEADLINE_S))


def test_close_releases_waiting_threads(pair):
    ana, _ = pair
    writer, reader = ana.writer(NEWS), ana.reader(NEWS)
    with ThreadPoolExecutor(3) as pool:
        waits = [pool.submit(each.wait_matched, 9) for each in (writer, reader)]
        waits.append(pool.submit(reader.take))
        ana.close()
        assert [type(wait.exception(DEADLINE_S)) for wait in waits] == [ClosedError] * 3
    with pytest.raises(ClosedError):
        writer.write(b"")
    assert ana.counters.written == 0


def test_a_failed_open_leaves_no_thread():
    members = free_members("twice")
    with Participant("twice", members=members), pytest.raises(OSError, match="in use"):
        Participant("twice", members=members)
    assert "orderwire-twice" not in [thread.name for thread in threading.enumerate()]


@in_a_loop
async def test_it_works_under_a_running_loop_as_in_a_notebook():
    with Participant("ana", members=ALONE) as ana:
        writer, reader = connect((ana, ana))
        writer.write(b"cell")
        assert reader.take(DEADLINE_S).data == b"cell"


def test_a_script_that_never_closes_delivers_and_exits():
    members = free_members("ana", "ben")
    with Participant("ben", members=members) as ben:
        reader = ben.reader(NEWS)
        python(
            "import orderwire as ow\n"
            f"ana = ow.sync.Participant('ana', members={members})\n"
            "writer = ana.writer(ow.Topic('news', ow.Fifo()))\n"
            "writer.wait_matched(); writer.write(b'bye')"
        )
        assert reader.take(DEADLINE_S).data == b"bye"


def test_a_forked_child_is_refused_by_both_apis():
    output = python(f"""
import asyncio, os, orderwire as ow

def fork_and_write(participant):
    topic = ow.Topic("news", ow.Fifo())
    reader, writer = participant.reader(topic), participant.writer(topic)
    if os.fork() == 0:
        try:
            writer.write(b"child")
        except ow.LocalProtocolError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()
    assert writer.write(b"parent").number == 0

async def main():
    async with ow.Participant("ana", members={ALONE}) as ana:
        fork_and_write(ana)

asyncio.run(main())
with ow.sync.Participant("ana", members={ALONE}) as ana:
    fork_and_write(ana)
""")
    assert output.count("forked child") == 2


def test_the_guide_runs_without_importing_analytics_libraries():
    example = snippets((ROOT / "docs/guides/python.md").read_text(encoding="utf-8"))[0]
    first, second = free_members("ana", "ben").values()
    code = example.code.replace("127.0.0.1:7401", first).replace("127.0.0.1:7402", second)
    heavy = {"pyspark", "pandas", "pyarrow", "matplotlib", "numpy", "scipy", "deltalake"}
    code += f"import sys; loaded = {heavy} & set(sys.modules); assert not loaded, loaded"
    assert python(code) == example.output


@pytest.mark.parametrize(
    "value", [Reading("ü", np.float32(1.5)), Batch([Reading("a", 2)], b"\xff")]
)
def test_dataclasses_and_structs_round_trip(pair, value):
    writer, reader = connect(pair, Topic("typed", Fifo(), type=type(value)))
    writer.write(value)
    assert reader.take(DEADLINE_S).data == value


def test_arrays_keep_dtype_and_shape(pair):
    writer, reader = connect(pair, Topic("arrays", Fifo(), type=np.ndarray))
    grid = np.arange(12, dtype=">i2").reshape(3, 4)
    for array in (grid, grid.T, grid[:, ::2], grid[:0], np.array(np.nan), np.ones(2, "f4,U3")):
        writer.write(array)
        received = reader.take(DEADLINE_S).data
        np.testing.assert_array_equal(received, array, strict=True)
        assert received.flags.writeable


def test_a_pickled_array_is_counted_and_skipped(pair):
    writer, reader = connect(pair, Topic("arrays", Fifo(), type=np.ndarray))
    pickled = io.BytesIO()
    np.save(pickled, np.array([{}]))
    pair[0].writer(Topic("arrays", Fifo())).write(pickled.getvalue())
    writer.write(np.ones(1))
    assert (reader.take(DEADLINE_S).dropped_before, reader.counters.undecodable) == (1, 1)


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Reading, b"{}", "takes Reading, got bytes"),
        (Reading, Reading("a", "hot"), r"\$.value"),
        (Reading, Reading("a", float("nan")), "NaN"),
        (Reading, Reading("a", np.ones(2)), "ndarray"),
        (np.ndarray, [1], "got list"),
        (np.ndarray, np.array([{}]), "dtype object"),
        (np.ndarray, np.ma.array([1], mask=[True]), "MaskedArray"),
    ],
)
def test_the_writer_refuses_a_value_that_does_not_fit(kind, value, message):
    with Participant("ana", members=ALONE) as ana, pytest.raises(PayloadTypeError, match=message):
        ana.writer(Topic("typed", Fifo(), type=kind)).write(value)


def test_typed_topics_are_values_and_check_their_arguments():
    topic = Topic("typed", Fifo(), type=Reading)
    assert topic.encode(Reading("a", 1.5)) == b'{"sensor":"a","value":1.5}'
    arrays = Topic("arrays", Fifo(), type=np.ndarray)
    assert pickle.loads(pickle.dumps(arrays)) == arrays
    assert {msgspec.structs.replace(topic, name="b")} == {Topic("b", Fifo(), type=Reading)}
    with pytest.raises(LocalProtocolError, match="not both"):
        Topic("typed", Fifo(), type=Reading, encode=bytes)
    with pytest.raises(LocalProtocolError, match="must be a dataclass"):
        Topic("typed", Fifo(), type=Reading("a", 1))


ASYNCIO_ONLY = {
    "write_threadsafe",  # `write` already is
    *("abandon", "stopped", "finished", "holds", "label", "domain_key", "durability", "malformed"),
}


def test_the_blocking_api_has_every_public_name_of_the_asyncio_api(pair):
    for blocking in (pair[0], *connect(pair), pair[0].responder("echo", bytes)):
        inner = blocking._inner
        docs = {
            name: getattr(getattr(type(inner), name, None), "__doc__", "") for name in dir(inner)
        }
        public = {
            name for name, doc in docs.items() if name[0] != "_" and "Internal:" not in f"{doc}"
        }
        assert public - ASYNCIO_ONLY - set(dir(blocking)) == set()


def test_the_blocking_api_describes_its_discovery():
    with Participant("ana", domain="described") as ana:
        with Participant("ben", domain="described") as ben:
            writer, reader = connect((ana, ben))
            writer.write(b"x")
            assert reader.take(DEADLINE_S).source == "ana"
            assert ana.is_connected(ben.id)
            assert [each.topic for each in ana.endpoints] == [reader.pattern.text]
            until(lambda: ana.shared_topics(ana.peers()[0]) == ["news"])
            assert ana.control_bytes == ana.counters_of(NEWS.order).control_bytes > 0
            assert ana.discovery_counters.sent > 0
            assert (ana.listens.partition(":")[0], ana.gateway) == ("127.0.0.1", None)
            with pytest.raises(LocalProtocolError, match="requires SelectiveTotal"):
                reader.events()
        assert (writer.closed, reader.closed) == (False, True)


def test_read_and_drain_work_as_in_the_asyncio_api(pair):
    writer, reader = connect(pair)
    assert reader.read_nowait() is None
    writer.write_many([b"a", b"b"])
    writer.drain()
    assert writer.flush(DEADLINE_S, strict=True) == {}
    assert (reader.read(DEADLINE_S).data, reader.read_nowait().data) == (b"a", b"b")
    reader.drain()


def test_a_burst_is_sent_although_its_thread_never_calls_again(pair):
    samples = queue.SimpleQueue()
    writer, _ = connect(pair, callback=samples.put)
    for number in range(50):
        writer.write(b"%d" % number)
    assert [int(samples.get(timeout=DEADLINE_S).data) for _ in range(50)] == list(range(50))


def test_the_loop_waits_only_for_a_thread_that_is_working_off_a_large_backlog(pair, monkeypatch):
    writer, reader = connect(pair, queue_samples_max=3_000)
    latest = pair[1].reader(NEWS, queue_samples_max=1)
    writer.wait_matched(2, DEADLINE_S)
    pauses = []
    monkeypatch.setattr(
        reader._owner.loop, "pause_with", lambda pause: pauses.append(pause.__self__)
    )

    def send(count):
        writer.write_many([b"x"] * count)
        writer.flush(DEADLINE_S)

    send(2_000)
    assert pauses == []
    reader.take(DEADLINE_S), latest.take(DEADLINE_S)
    send(1)
    assert pauses == [reader._inner]


def test_a_script_that_is_interrupted_while_it_writes_loses_nothing():
    script = """
import signal, sys
from orderwire import Fifo, Topic
from orderwire.sync import Participant

members, topic = dict(zip(("ana", "ben"), sys.argv[1:])), Topic("t", Fifo())
with Participant("ana", members=members) as ana, Participant("ben", members=members) as ben:
    writer, reader = ana.writer(topic), ben.reader(topic)
    writer.wait_matched()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    signal.signal(signal.SIGTERM, lambda *_: writer.write(b"from the handler"))
    domain = writer._inner._domain
    submit, signals = domain.submit, [signal.SIGINT, signal.SIGTERM]

    def interrupted(*arguments):
        domain.submit = submit
        signal.raise_signal(signals.pop())
        return submit(*arguments)

    for data in (bytes(100_000), bytes(300_000)):  # each needs a new slot, so none is predicted
        writer.flush()
        domain.submit = interrupted
        try:
            writer.write(data)
        except KeyboardInterrupt:
            writer.write(b"after Ctrl-C")
    print([len(reader.take().data) for _ in range(4)], writer.flush())
"""
    printed = python(script, *free_members("ana", "ben").values())
    assert printed == "[100000, 16, 300000, 12] {}\n"
