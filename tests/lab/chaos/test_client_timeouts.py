"""A client call that ignores its timeout must not block a chaos run."""

import threading

import pytest
from confluent_kafka import KafkaException

from orderwire_lab.chaos import workloads


def test_a_call_that_hangs_times_out_and_errors_pass_through(monkeypatch):
    with pytest.raises(ZeroDivisionError):
        workloads._bounded(lambda timeout: timeout / 0)
    monkeypatch.setattr(workloads, "_CALL_S", 0.01)
    released = threading.Event()
    with pytest.raises(KafkaException, match="TIMED_OUT"):
        workloads._bounded(lambda timeout: released.wait())
    released.set()
