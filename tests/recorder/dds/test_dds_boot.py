"""A bridge at a robot's boot: without a network, and before or after the nodes."""

import pytest
from bridge_harness.dds import matched
from broker_harness.status import source_when
from namespaces import INTERFACE
from snippets import ROOT
from view_cluster import until

from orderwire.recorder import handover
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("root")

LAST_RUN = (
    '{"version":1,"run":7,"source":"r1","boot":"an earlier one","selection":["**"],'
    '"renamed_from":[],"is_resumable":true}'
)


@pytest.fixture
def start(tmp_path, bridge):
    (spool := tmp_path / "spool").mkdir()
    (spool / handover.FILE).write_text(LAST_RUN)
    options = "--in=/**", "--durability=persistent", "--prefix=r1", f"--spool={spool}"
    return lambda log: bridge("ros2", *options, f"--brokers={log}")


@pytest.fixture
def log(stack, tmp_path, host):
    return stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address


def test_nodes_are_recorded_before_and_after_the_network_appears(host, start, log, request):
    host.run(f"ip link set {INTERFACE} down")
    running = start(log)
    dds = request.getfixturevalue("dds")
    early = matched(dds.writer("rt/early"))
    early.write(dds.types.String("without a network"))
    until(lambda: running.count("in") == 1)
    host.run(f"ip link set {INTERFACE} up")
    running.wait_for("joined DDS again")
    host.python(ROOT / "examples/ros2/drive.py", 0, 0)
    until(lambda: running.count("in") == 101)
    matched(early).write(dds.types.String("still on the loopback interface"))
    until(lambda: running.count("in") == 102)
    running.stop()
    (run,) = source_when(log, "r1").runs
    assert (run.heartbeat.written, run.heartbeat.backlog.samples) == (102, 0)
    assert not list(run.drops())
    assert run.heartbeat.continuity.missed_nothing_since_boot


@pytest.mark.parametrize(("before", "after"), [(1, 1), *((0, n) for n in (0, 1))])
def test_an_older_writer_must_show_its_first_sample(dds, start, log, before, after):
    message = dds.types.String("here")
    older = dds.writer("rt/older")
    for _ in range(before):
        older.write(message)
    running = start(log)
    matched(older)
    newer = matched(dds.writer("rt/newer"))
    newer.write(message)
    for _ in range(after):
        older.write(message)
    until(lambda: running.count("in") == 1 + after)
    running.stop()
    (run,) = source_when(log, "r1").runs
    assert run.heartbeat.continuity.missed_nothing_since_boot == (after and not before)
