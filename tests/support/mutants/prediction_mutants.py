"""Deliberate bugs in header prediction. Run it interpreted: it prints those that go unnoticed."""

import inspect
import logging
import textwrap
from functools import partial
from unittest.mock import patch

from order_harness.predicted_group import compare_participants
from order_harness.prediction import compare_cores

from orderwire.messaging.bursts.lone import LoneReceiver, LoneSender
from orderwire.messaging.causal.core.prediction.base import Predictor
from orderwire.messaging.causal.core.prediction.causal import CausalPredictor
from orderwire.messaging.causal.core.prediction.cores import FifoPredictor, UnorderedPredictor
from orderwire.messaging.causal.core.prediction.entries import EntryTable
from orderwire.messaging.transport.prediction.receiving import ReceivePredictor
from orderwire.messaging.transport.prediction.sending import SendPredictor

SEEDS = 12
CAUSAL, FIFO = partial(compare_cores, "bounded-jang"), partial(compare_cores, "fifo")
CROWDED = partial(compare_cores, "bounded-jang", steps=1_000, crowded=True)
UNORDERED = partial(compare_cores, "unordered")
NETWORK = partial(compare_participants, "network", "causal")
HOLDING = partial(compare_participants, "network", "fifo")

MUTANTS = [
    (CAUSAL, Predictor.receive, "not self._has_expired(self.stamp, now)", "True"),
    (CAUSAL, CausalPredictor._are_settled, "return False", "pass"),
    (CAUSAL, CausalPredictor._accept, "self._held or ", ""),
    (CAUSAL, CausalPredictor._accept, "self.stamp <= delivered", "self.stamp < delivered"),
    (CAUSAL, CausalPredictor._read_listed, "count & 1 or ", ""),
    (CROWDED, CausalPredictor._read_marks, "return waits", "return []"),
    (CAUSAL, CausalPredictor._merge, "known.sole = None", "pass"),
    (CAUSAL, CausalPredictor._merge, "self._table.drop_own_empty()", "pass"),
    (CAUSAL, CausalPredictor._sole_stamp, " and sole[1] == to.remote", ""),
    (CAUSAL, CausalPredictor._write_waits, "if waits:", "if False:"),
    (CAUSAL, CausalPredictor._write_waits, "sender == peer", "False"),
    (CROWDED, CausalPredictor._write_marks, "sorted(marks)", "marks"),
    (CAUSAL, EntryTable.extract, "stamp < dead", "False"),
    (CAUSAL, EntryTable.merge, "destinations & mine[at][1]", "destinations"),
    (CAUSAL, CausalPredictor.send, "highest + 1", "highest"),
    (FIFO, FifoPredictor._accept, "sequence != incoming.next", "sequence < incoming.next"),
    (FIFO, FifoPredictor._accept, " or incoming.waiting", ""),
    (UNORDERED, UnorderedPredictor._accept, "return False", "pass"),
    (NETWORK, LoneSender._send, "counters.copies += to.count", "counters.copies += 1"),
    (NETWORK, LoneReceiver._deliver, " and cursor.is_last()", ""),
    (HOLDING, LoneReceiver._deliver, "if self._holders", "if False"),
    (NETWORK, SendPredictor._keep, "samples > 1", "False"),
    (NETWORK, ReceivePredictor.receive, "number != inbound.expected", "number < inbound.expected"),
    # A join or a new reader changes the destinations.
    (NETWORK, Predictor._read_header, "startswith(last.encoded,", "startswith(b'',"),
    (HOLDING, FifoPredictor.send, "varint(sent[peer])", "varint(max(sent))"),
    # Restarts.
    (FIFO, FifoPredictor._accept, " or incarnation != incoming.incarnation", ""),
    (NETWORK, ReceivePredictor.receive, " or session != link.peer_session", ""),
    (NETWORK, ReceivePredictor.receive, " or target != link.session", ""),
    # A full queue, a closed reader, a persistent sample's causes, and the loss report of `flush`.
    (HOLDING, ReceivePredictor.receive, " or lane.paused", ""),
    (NETWORK, LoneReceiver._deliver, "[1]:\n        return False", "[1]:\n        return True"),
    (NETWORK, LoneReceiver._deliver, "self._observe([sample])", "pass"),
    (NETWORK, ReceivePredictor.receive, "if not deadline or", "if True or"),
]


def is_noticed(compare, method, right, wrong):
    source, mutated = textwrap.dedent(inspect.getsource(method)), {}
    assert source.count(right) == 1, f"{method.__qualname__} no longer has {right!r} once"
    exec(source.replace(right, wrong), method.__globals__, mutated)
    owner, name = method.__qualname__.split(".")
    with patch.object(method.__globals__[owner], name, mutated[name]):
        try:
            for seed in range(SEEDS):
                compare(seed)
        except AssertionError:
            return True
    return False


if __name__ == "__main__":
    logging.disable()
    for comparison in {mutant[0] for mutant in MUTANTS}:
        comparison(0)  # it passes without a bug
    print([mutant[2] for mutant in MUTANTS if not is_noticed(*mutant)])
