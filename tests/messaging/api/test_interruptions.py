"""Exits and signals: `with` lingers, `close` returns, and the application's handlers survive."""

import pytest
from process_harness.programs import run_program

pytestmark = pytest.mark.network


def test_with_lingers_on_every_exception():
    run_program("""
reader = ben.reader("t", order=Fifo())
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
ENDINGS = (
    sys.exit,
    lambda: 1 / 0,
    lambda: signal.raise_signal(signal.SIGINT),
    lambda: signal.raise_signal(signal.SIGTERM),
)
from orderwire.messaging import participant
participant.LINGER_S = Participant.close.__kwdefaults__["linger_s"] = DEADLINE_S

def blocking(end):
    with Participant("cy", domain=DOMAIN) as cy:
        writer = cy.writer(Topic("t", Fifo()))
        writer.wait_matched()
        writer.write(bytes(6 << 20))
        end()

async def in_the_task(end):
    async with orderwire.Participant("cy", domain=DOMAIN) as cy:
        writer = cy.writer(Topic("t", Fifo()))
        await writer.wait_matched()
        writer.write(bytes(6 << 20))
        end()
        await asyncio.Event().wait()

def outside_the_task(end):  # which makes asyncio.run cancel every task
    return in_the_task(lambda: asyncio.get_running_loop().call_soon(end))

for run, endings in (
    (blocking, ENDINGS),
    (lambda end: asyncio.run(in_the_task(end)), ENDINGS),
    (lambda end: asyncio.run(outside_the_task(end)), ENDINGS[3:]),
):
    for end in endings:
        with contextlib.suppress(SystemExit, ZeroDivisionError, KeyboardInterrupt):
            run(end)
            os._exit(3)
        assert len(reader.take(DEADLINE_S).data) == 6 << 20
""")


def test_a_second_ctrl_c_ends_the_linger_and_reports_it():
    done = run_program("""
from orderwire.messaging import participant
participant.LINGER_S = Participant.close.__kwdefaults__["linger_s"] = 3_600
ben.reader("t", order=Fifo())

def interrupt_the_linger(inner):
    async def settle():
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.Event().wait()
    inner._settle = settle

async def main():
    async with orderwire.Participant("cy", domain=DOMAIN) as cy:
        cy.writer(Topic("t", Fifo())).write(b"")
        interrupt_the_linger(cy)
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()

with contextlib.suppress(KeyboardInterrupt):
    asyncio.run(main())
with contextlib.suppress(KeyboardInterrupt), ana:
    ana.writer(Topic("t", Fifo())).write(b"")
    interrupt_the_linger(ana._inner)
    raise KeyboardInterrupt
assert "orderwire-ana" not in [thread.name for thread in threading.enumerate()]
""")
    assert done.stderr.count("was interrupted while closing; messages may be lost") == 2


def test_a_signal_handler_may_close_while_close_is_waiting():
    run_program("""
running, resume, closes = threading.Event(), threading.Event(), []
writer, reader = connect(ana, ana, "t", callback=lambda _: (running.set(), resume.wait()))

def handler(*_):
    if closes:
        resume.set()
    closes.append("began")
    ana.close(linger_s=DEADLINE_S)
    closes.append("returned")

def interrupt_again():
    while not reader.closed:
        time.sleep(0.01)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

signal.signal(signal.SIGINT, handler)
writer.write(b"")
running.wait()
threading.Thread(target=interrupt_again).start()
signal.raise_signal(signal.SIGINT)
assert closes == ["began", "began", "returned", "returned"]
""")


STRESS = """
from orderwire.messaging.process import exits
LIBRARY = os.path.dirname(orderwire.__file__)
rng = random.Random(SEED)
received, returned, handled, armed = [], {b"m": [], b"h": []}, [0], [False]
numbers = {b"m": iter(range(10**9)), b"h": iter(range(10**9))}
writer, _ = connect(ana, ben, "t", callback=lambda sample: received.append(sample.data))
idle = ana.reader("idle", order=Fifo())
ben.responder("echo", lambda request: request.data)
ana.wait_responders("echo")
spare = [ana.writer(Topic("spare", Fifo()))]

class Interrupted(BaseException):
    pass

def write(stream, many=False):
    data = b"%s%d" % (stream, next(numbers[stream]))
    assert writer.write_many([data]) if many else writer.write(data)
    returned[stream].append(data)

def raising(*_):
    if armed[0]:
        raise Interrupted

def unraisable(report):
    \"""Python discards what a handler raises inside a finalizer or a weak reference's callback.\"""
    if report.exc_type is not Interrupted:
        sys.__unraisablehook__(report)

sys.unraisablehook = unraisable

def writing(*_):
    if not handled[0]:  # a nested write would have no defined order
        try:
            handled[0] = 1
            write(b"h")
        finally:
            handled[0] = 0

HANDLERS = {
    signal.SIGINT: raising,
    signal.SIGTERM: raising,
    signal.SIGUSR1: writing,
    signal.SIGWINCH: writing,
    signal.SIGHUP: lambda *_: (spare[0].close(), ana.members),
}
for number, handler in HANDLERS.items():
    signal.signal(number, handler)

def poll():
    with contextlib.suppress(TimeoutError):
        idle.take(0)

CALLS = (
    lambda: write(b"m"),
    lambda: write(b"m", many=True),
    lambda: ana.request("echo", b"", timeout_s=DEADLINE_S),
    writer.flush,
    poll,
)

def attempt(call):
    try:
        try:
            armed[0] = True
            call()
        finally:
            armed[0] = False
    except Interrupted:
        pass
    finally:
        sys.settrace(None)

def inject(step, signals):
    \"""Raise signals before the library's nth instruction from now.\"""
    def trace(frame, event, _):
        nonlocal step
        if not frame.f_code.co_filename.startswith(LIBRARY):
            return None
        frame.f_trace_opcodes = OPCODES
        if (step := step - 1) == 0:
            for number in signals:
                signal.raise_signal(number)
        return trace
    sys.settrace(trace)

def check():
    assert {number: signal.getsignal(number) for number in HANDLERS} == HANDLERS
    write(b"m")
    assert ana.flush() == {}
    ben.drain()
    for stream, written in returned.items():
        arrived = [data for data in received if data[:1] == stream]
        assert arrived == sorted(set(arrived), key=lambda data: int(data[1:]))
        assert set(written) <= set(arrived) and written
"""


@pytest.mark.parametrize("interpreted", ["0", "1"], ids=["compiled", "interpreted"])
def test_signals_at_seeded_instructions_leave_the_participant_usable(interpreted):
    run_program(
        f"""SEED, OPCODES = 1, True{STRESS}
for _ in range(400):
    call, signals = rng.choice(CALLS), rng.sample(list(HANDLERS), rng.randint(1, 2))
    step = int(2 ** rng.uniform(0, 12))
    attempt(lambda: (inject(step, signals), call()))
    assert all(signal.getsignal(number) is each for number, each in HANDLERS.items()), step
check()
""",
        ORDERWIRE_INTERPRETED=interpreted,
    )


def test_a_storm_of_real_signals_leaves_the_participant_usable():
    run_program(f"""SEED = 2{STRESS}
sys.setswitchinterval(0.0001)

def storm(rng):
    for _ in range(1_000):
        os.kill(os.getpid(), rng.choice(list(HANDLERS)))
        time.sleep(rng.expovariate(2_000))

thread = threading.Thread(target=storm, args=[random.Random(SEED)])
thread.start()
while thread.is_alive():
    attempt(rng.choices(CALLS, [8, 8, 1, 1, 1])[0])
check()
""")


def test_signals_at_seeded_points_of_close_leave_no_thread_and_lose_no_write():
    run_program(f"""SEED, OPCODES = 3, False{STRESS}
reader = ben.reader("last", order=Fifo())
signal.signal(signal.SIGHUP, lambda *_: cy.close())
for round in range(8):
    cy = Participant("cy", domain=DOMAIN)
    last = cy.writer(Topic("last", Fifo()))
    last.wait_matched()
    last.write(b"%d" % round)
    step, number = rng.randint(1, 120), rng.choice([signal.SIGHUP, signal.SIGTERM])
    attempt(lambda: (inject(step, [number]), cy.close()))
    cy.close()
    assert reader.take(DEADLINE_S).data == b"%d" % round
    assert "orderwire-cy" not in [thread.name for thread in threading.enumerate()]
""")
