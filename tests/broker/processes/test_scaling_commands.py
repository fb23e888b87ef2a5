"""`orderwire cluster rebalance` and `decommission` on a cluster whose ZooKeeper needs a login."""

import json
import shutil
from collections import Counter
from itertools import chain

import pytest
from broker_harness.cluster_client import Acked, make, read_all, until
from broker_harness.reassigning import Reassigning
from click.testing import CliRunner
from confluent_kafka.admin import NewTopic

from orderwire.cli.cluster import command
from orderwire.kafka.error_codes import ErrorCode
from orderwire.server.broker import BrokerDidNotStart
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.network


def test_a_cluster_grows_loses_a_broker_and_shrinks(tmp_path):
    user = tmp_path / "user"
    user.write_text("brokers:a-password\n")
    user.chmod(0o600)
    login = f"--zookeeper-user={user}"
    racks = [[f"--rack={rack}"] for rack in "abab"]
    with ClusterProcess.start(tmp_path, login, replicas=4, each=racks) as processes:
        cluster = Reassigning(processes, tmp_path)

        def run(*arguments, status=0):
            result = CliRunner().invoke(
                command, [*arguments, login, f"--zookeeper={processes.zookeeper}"]
            )
            assert result.exit_code == status, result.output
            return result

        def rows():
            return [list(each.replica_nodes) for each in cluster.topic("t").partitions]

        make(cluster.bootstrap, NewTopic("t", 8, replica_assignment=[[0, 1]] * 8))
        make(cluster.bootstrap, NewTopic("kept", 1, replica_assignment=[[2, 3]]))
        writer = Acked(cluster.bootstrap, "kept")
        writer.send(100)
        writer.flush()

        planned = json.loads(run("rebalance", "--dry-run", "--json").stdout)
        assert (planned["replicas_copied"], planned["finished"]) == (6, False)
        assert rows() == [[0, 1]] * 8
        assert "the cluster is balanced" in run("rebalance").stdout
        assert Counter(chain(*rows())) == {0: 5, 1: 5, 2: 3, 3: 3}
        assert all(one % 2 != other % 2 for one, other in rows())
        until(
            lambda: all(p.leader_id == p.replica_nodes[0] for p in cluster.topic("t").partitions),
            "the leaders have not moved",
        )
        assert json.loads(run("rebalance", "--json").stdout)["moves"] == []

        make(cluster.bootstrap, NewTopic("only", 1, replica_assignment=[[3]]))
        processes.brokers[3].stop()
        assert "decommission 3" in run("rebalance", status=1).stderr
        assert "records would be lost" in run("decommission", "3", status=1).stderr
        assert "never joined" in run("decommission", "9", status=1).stderr
        processes.restart(3)
        cluster.move("only", [2])
        processes.brokers[3].stop()
        assert "broker 3 is decommissioned" in run("decommission", "3").stdout
        run("status", "--check")

        processes.restart(3)
        until(lambda: not any(tmp_path.glob("broker-3/topics/*/*")), "the old logs remain")
        make(cluster.bootstrap, NewTopic("new", 4, 3))
        assert all(3 not in each.replica_nodes for each in cluster.topic("new").partitions)
        assert cluster.alter("t", [3]) == ErrorCode.INVALID_REPLICA_ASSIGNMENT
        assert "new-0 has 3 replicas" in run("decommission", "2", status=1).stderr
        run("decommission", "3", "--undo")
        assert "it can be stopped" in run("decommission", "2").stdout
        assert cluster.partition("only").replica_nodes[0] != 2
        assert read_all(cluster.bootstrap, "kept", 100) == writer.at


def test_a_restored_zookeeper_costs_no_moved_partition(tmp_path):
    data, backup = tmp_path / "cluster", tmp_path / "backup"
    with ClusterProcess.start(data) as processes:
        make(processes.bootstrap, NewTopic("t", 1, replica_assignment=[[0, 1]]))
    shutil.copytree(data / "zookeeper", backup)
    with ClusterProcess.start(data) as processes:
        cluster = Reassigning(processes, data)
        until(lambda: cluster.partition("t").leader_id >= 0, "there is no leader")
        processes.brokers[0].stop()  # It keeps its log, and the old assignment.
        assert cluster.alter("t", [2]) == ErrorCode.NONE
        cluster.wait_for("t", [2])
        writer = Acked(processes.bootstrap, "t")
        writer.send(100)
        writer.flush()
        until(lambda: cluster.holders("t") == {0, 2}, "broker 1 still has its log")
    shutil.rmtree(data / "zookeeper")
    shutil.copytree(backup, data / "zookeeper")
    with pytest.raises(BrokerDidNotStart, match="No data was deleted"):
        ClusterProcess.start(data)
    result = CliRunner().invoke(command, ["recover", f"--data={data}"])
    assert result.exit_code == 0, result.output
    with ClusterProcess.start(data) as processes:
        cluster = Reassigning(processes, data)
        cluster.wait_for("t", [2])
        until(lambda: cluster.holders("t") == {2}, "broker 0 still has its log")
        assert read_all(processes.bootstrap, "t", 100) == writer.at
