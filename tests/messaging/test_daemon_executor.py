"""The threads that run blocking handlers."""

import threading

import pytest
from polling import DEADLINE_S

from orderwire.messaging.process.threads import DaemonExecutor, wait_for_calls


def test_calls_run_together_up_to_the_limit_and_threads_end_after_shutdown():
    pool, together = DaemonExecutor(3, "test"), threading.Barrier(3, timeout=DEADLINE_S)

    def meet():
        together.wait()
        return threading.current_thread()

    threads = set()
    for _ in range(100):
        threads |= {call.result(DEADLINE_S) for call in [pool.submit(meet) for _ in range(3)]}
    assert len(threads) == 3
    pool.shutdown()
    for thread in threads:
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
    with pytest.raises(RuntimeError, match="shut down"):
        pool.post(int)


def test_a_running_call_is_counted_and_queued_calls_survive_a_failure_and_shutdown(caplog):
    pool, started, proceed = DaemonExecutor(1, "test"), threading.Event(), threading.Event()

    def fail():
        started.set()
        proceed.wait(DEADLINE_S)
        raise SystemExit

    pool.post(fail)
    queued = pool.submit(int, "7")
    pool.shutdown()
    assert started.wait(DEADLINE_S)
    assert wait_for_calls(0) >= 1
    proceed.set()
    assert queued.result(DEADLINE_S) == 7
    assert "a call failed in the thread 'test'" in caplog.text
