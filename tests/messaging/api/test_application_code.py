"""Logging handlers, callbacks, codecs and finalizers that call participants or take locks.

Each program runs in a process of its own, because a deadlock cannot be undone.
"""

import pytest
from process_harness.programs import run_program

pytestmark = pytest.mark.network

PUBLISHING_HANDLER = """
class Publish(logging.Handler):
    def emit(self, record):
        log.write(record.getMessage().encode())

handler = Publish()
logging.getLogger().addHandler(handler)
"""


def test_a_logging_handler_publishes_the_records_of_the_loop_and_of_guests():
    run_program(f"""
log, records = connect(ana, ben, "log")
{PUBLISHING_HANDLER}
remote, _ = connect(ben, ana, "remote", queue_samples_max=1)
local, _ = connect(ana, ana, "local", queue_samples_max=1)
with handler.lock:  # as in the middle of a record
    remote.write_many([b"", b""])
    remote.flush()
    local.write_many([b"", b""])
    ana._owner.post(lambda: 1 / 0)  # asyncio logs this
    assert ana.flush() == {{}}
for text in (b"'remote' is too slow", b"'local' is too slow", b"Exception in callback"):
    assert text in records.take().data
""")


def test_a_handler_whose_write_logs_does_not_recurse_without_end():
    done = run_program(f"""
log, records = connect(ana, ben, "log")
log._inner._tap = lambda _: logging.getLogger("orderwire").warning("wrote")
{PUBLISHING_HANDLER}
log.write(b"first")
ana.close()
assert [records.take().data for _ in range(4)] == [b"first", b"wrote", b"wrote", b"wrote"]
assert records.read_nowait() is None
""")
    assert done.stderr == "wrote\n"


def test_records_that_a_stuck_handler_misses_are_counted():
    run_program("""
from orderwire.messaging.process import dispatcher
dispatcher.CALLS_MAX, seen = 10, queue.SimpleQueue()
handler = logging.Handler()
handler.emit = lambda record: seen.put(record.getMessage())
logging.getLogger().addHandler(handler)
numbers = []
with handler.lock:
    for _ in range(25):
        ana._owner.loop.visit(logging.warning, "%s", numbers)
        numbers.append(0)
assert {seen.get() for _ in range(11)} == {
    *(str([0] * count) for count in range(10)),
    "dropped 15 log records, because their handler is too slow",
}
""")


def test_a_handler_that_dictconfig_creates_may_open_a_participant():
    run_program("""
import logging.config

def create():  # called with the lock of the logging module
    with Participant("cy", domain=DOMAIN) as cy:
        writer, _ = connect(cy, cy, "own", queue_samples_max=1)
        connect(ana, cy, "own")[0].write_many([b"", b""])  # the loop logs an overflow
        assert ana.flush() == {}
        assert "cy" in cy.members
    return logging.NullHandler()

logging.config.dictConfig({"version": 1, "handlers": {"topic": {"()": create}}})
""")


def test_on_member_and_on_drop_may_take_locks_and_call_participants():
    run_program("""
lock, events = threading.Lock(), queue.SimpleQueue()

def report(*event):
    with lock, contextlib.suppress(ClosedError):
        events.put((event, cy.members, ana.flush()))

with lock:
    cy = Participant("cy", domain=DOMAIN, on_member=report, on_drop=report)
    writer, reader = connect(ana, cy, "t", queue_samples_max=1)
    writer.write_many([b"", b""])
    writer.flush()
    reader.take()
cy.drain()
reported = [events.get_nowait()[0] for _ in range(events.qsize())]
assert ("ana", True) in reported
assert [event.count for event, *rest in reported if not rest] == [1]
cy.close()
""")


def test_coroutine_callbacks_of_two_participants_write_to_each_other():
    run_program("""
meeting = threading.Barrier(2)
ana_out, from_ana = connect(ana, ben, "ana")
ben_out, from_ben = connect(ben, ana, "ben")

def forward_to(*writers):
    async def callback(sample):
        meeting.wait()  # both loops are in a callback
        for writer in writers:
            writer.write(sample.data)
    return callback

first, _ = connect(ana, ana, "1", callback=forward_to(ben_out, ana_out))
second, _ = connect(ben, ben, "2", callback=forward_to(ana_out, ben_out))
first.write(b"1"), second.write(b"2")
for reader in (from_ana, from_ben):
    assert {reader.take().data, reader.take().data} == {b"1", b"2"}
""")


def test_a_write_behind_a_blocked_callback_is_queued_unless_it_has_a_timeout():
    run_program("""
lock, blocked = threading.Lock(), threading.Event()

async def callback(_):
    blocked.set()
    with lock:
        pass

writer, reader = connect(ana, ben, "t")
with lock:
    connect(ana, ana, "own", callback=callback)[0].write(b"")
    blocked.wait()
    assert writer.write(b"queued") is None
    with contextlib.suppress(TimeoutError):
        writer.write(b"withdrawn", timeout_s=0)
        raise AssertionError("accepted")
writer.write(b"last")
assert [reader.take().data, reader.take().data] == [b"queued", b"last"]
""")


FINALIZER = """
class Garbage:
    def __init__(self, finalize):
        self.finalize, self.cycle = finalize, self

    def __del__(self):
        self.finalize()

def collect_on_loop(participant, finalize):
    participant._owner.post(lambda: Garbage(finalize) and None or gc.collect())
"""


def test_a_finalizer_may_write_and_close_in_the_middle_of_a_step():
    run_program(f"""{FINALIZER}
writer, reader = connect(ana, ben, "t")
writer._inner._tap = lambda _: gc.collect()
Garbage(lambda: writer.write(b"in a write"))
writer.write(b"first")
assert [reader.take().data, reader.take().data] == [b"first", b"in a write"]
collect_on_loop(ana, lambda: (writer.write_many([b"on the loop"]), writer.close(), ana.close()))
assert reader.take().data == b"on the loop"
with contextlib.suppress(ClosedError):
    ana.lost()
assert writer.closed
""")


def test_a_finalizer_may_wait_for_a_lock_whose_owner_calls_the_participant():
    run_program(f"""{FINALIZER}
ana._owner._stall_timeouts = ana._owner._stall_timeouts._replace(collecting_s=0.2)
lock, blocked = threading.Lock(), threading.Event()
writers = [ana.writer(Topic(name, Fifo())) for name in ("t/a", "t/b")]
reader = ben.reader("t/*", order=Fifo())
for writer in writers:
    writer.wait_matched()
    writer.write(b"0")
with lock:
    collect_on_loop(ana, lambda: (blocked.set(), lock.acquire()))
    blocked.wait()
    try:
        ana.flush()
        raise AssertionError("flushed")
    except LocalProtocolError as error:
        assert "a finalizer must not wait" in str(error)
    for number in (1, 2, 3):
        writers[0].write(b"%d" % number)
writers[1].write(b"4")
assert ana.flush() == {{}}
assert b"".join(reader.take(0).data for _ in range(6)) == b"001234"
""")


def test_finalizers_at_any_allocation_write_and_log_through_two_participants():
    run_program(f"""{FINALIZER}
lock, expected, received = threading.RLock(), [], []
(log, _), (other, _) = (
    connect(*pair, f"{{pair[0].name}}", callback=lambda sample: received.append(sample.data))
    for pair in ((ana, ben), (ben, ana))
)
{PUBLISHING_HANDLER}
def finalize(number):
    with lock:
        for writer in (log, other):
            expected.append(data := b"%s %d" % (writer.topic.name.encode(), number))
            writer.write(data)
    logging.warning("logged %d", number)
    expected.append(b"logged %d" % number)

def work(writer, first):
    for number in range(first, first + 200):
        Garbage(lambda number=number: finalize(number))
        with lock if number % 2 else contextlib.nullcontext():
            writer.write_many([b""])
        time.sleep(0)

gc.set_threshold(20, 2, 1_000)
with ThreadPoolExecutor(2) as pool:
    list(pool.map(work, (log, other), (0, 200)))
while len(expected) < 1_200:
    gc.collect()
while len(list(filter(None, received))) < 1_200:
    assert ana.flush() == ben.flush() == {{}}
assert sorted(filter(None, received)) == sorted(expected)
""")


def test_queued_writes_wait_for_buffer_space_and_are_limited():
    run_program("""
writer, reader = connect(ana, ben, "t")
accepted = queue.SimpleQueue()

def flood():
    for number in range(100):
        try:
            writer.write(bytes([number]) * (1 << 20))
        except BufferFullError:
            return accepted.put(number)

ana._owner.post(flood)
count = accepted.get()
writer.write(b"\\xff")
assert writer.flush() == {}
assert [reader.take().data[0] for _ in range(count + 1)] == [*range(count), 255]
""")


def test_a_queued_write_that_fails_is_raised_by_the_next_flush():
    done = run_program("""
writer, _ = connect(ana, ben, "t")
writer._inner._send = lambda *_: 1 / 0
ana._owner.call(lambda: writer.write(b""))
try:
    ana.flush()
except ZeroDivisionError:
    print(ana.flush())
""")
    assert done.stdout == "{}\n"
    assert "dropped 1 queued samples of topic 't'" in done.stderr


def test_a_decoder_may_wait_for_a_thread_that_reads():
    run_program("""
lock, decoding = threading.RLock(), threading.Event()

def decode(data):
    decoding.set()
    with lock:
        return data

writer, reader = connect(ana, ben, Topic("t", Fifo(), encode=bytes, decode=decode))
writer.write_many([b"1", b"2"])
writer.flush()
with ThreadPoolExecutor(1) as pool:
    with lock:
        first = pool.submit(reader.take)
        decoding.wait()
        assert reader.take().data == b"2"
    assert first.result().data == b"1"
""")


def test_encoders_and_iterables_run_in_the_callers_thread_also_under_backpressure():
    run_program("""
def encode(size):
    assert threading.current_thread() is threading.main_thread() and ana.members
    return bytes(size)

resume = threading.Event()
topic = Topic("t", Fifo(), encode=encode, decode=len)
writer, _ = connect(ana, ben, topic, callback=lambda _: resume.wait(), in_thread=False)
writer.write_many(len(ana.members) for _ in range(2))
with contextlib.suppress(TimeoutError):
    while True:
        writer.write(500_000, timeout_s=0.01)
resume.set()
""")


def test_a_handler_publishes_from_a_thread_while_an_asyncio_loop_waits_for_it():
    run_program("""
reader, emitting = ben.reader("log", order=Fifo()), threading.Event()

async def main():
    class Publish(logging.Handler):
        def emit(self, record):
            emitting.set()
            on_loop = threading.current_thread() is threading.main_thread()
            (log.write if on_loop else log.write_threadsafe)(record.msg.encode())

    async with orderwire.Participant("cy", domain=DOMAIN) as cy:
        log = cy.writer(Topic("log", Fifo()))
        await log.wait_matched()
        logging.getLogger("app").addHandler(Publish())
        threading.Thread(target=logging.getLogger("app").warning, args=["thread"]).start()
        emitting.wait()
        logging.getLogger("app").warning("loop")

asyncio.run(main())
assert [reader.take().data, reader.take().data] == [b"thread", b"loop"]
""")


@pytest.mark.parametrize("order", ["Fifo()", "orderwire.DeltaCausal(lifetime_ms=20_000)"])
def test_a_handler_on_an_asyncio_loop_publishes_the_librarys_records(order):
    run_program(f"""
LOG, DATA = Topic("log", {order}), Topic("data", {order})
records, remote = ben.reader(LOG), ben.reader(DATA)
incoming = ben.writer(DATA)

async def main():
    global log
    async with orderwire.Participant("cy", domain=DOMAIN) as cy:
        log, data = cy.writer(LOG), cy.writer(DATA)
        own_records, reader = cy.reader(LOG), cy.reader(DATA, queue_samples_max=1)
        await log.wait_matched(2), await data.wait_matched(2)
        await asyncio.to_thread(incoming.wait_matched, 2)
        exec('''{PUBLISHING_HANDLER}''', globals())
        for number in range(10):
            data.write(b"%d" % number)
        data.write_many([b"x"] * 10)
        incoming.write_many([b"y"] * 50)
        for dropped in (1, 4, 16, 64):
            assert b" %d dropped" % dropped in (text := (await own_records.read()).data), text
        assert await cy.flush() == {{}}

asyncio.run(main())
for dropped in (1, 4, 16, 64):
    assert b" %d dropped" % dropped in records.take().data
received = [remote.take() for _ in range(70)]
assert b"".join(s.data for s in received if s.source == "cy") == b"0123456789" + b"x" * 10
""")
