"""The one Spark session of a test run, and a fresh checkpoint folder for each test."""

import contextlib
import os
import subprocess
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness import delta_spark
from maven import connector_jars, delta_jars
from polling import DEADLINE_S
from py4j.protocol import Py4JError
from pyspark.sql import SparkSession

from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.server.broker import BrokerProcess

CONNECT_SERVER = {
    "spark.plugins": "org.apache.spark.sql.connect.SparkConnectPlugin",
    "spark.connect.grpc.binding.address": "127.0.0.1",
    "spark.connect.grpc.binding.port": "0",
}
"""The test session also serves Spark Connect clients, at a port that the system chooses."""
NO_DIAGNOSTICS = {
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
    "spark.sql.ui.retainedExecutions": "10",
}
"""By default Spark records the call site of each column expression, and a text of each plan."""
FEW_ROWS = {"spark.sql.codegen.wholeStage": "false"}
"""Compiling a query takes longer than running it. Commands that start Spark still compile."""
PRELOADED_WORKERS = {"spark.python.daemon.module": "lake_harness.daemon"}
"""Otherwise each new worker imports pandas, and scans it for garbage after every task."""


@pytest.fixture(scope="session")
def connector() -> list[str]:
    """Jars of Spark's own connector, of which the session knows when a test asks for them."""
    return connector_jars()


@pytest.fixture(scope="session")
def spark(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SparkSession]:
    more = CONNECT_SERVER | NO_DIAGNOSTICS | FEW_ROWS | PRELOADED_WORKERS
    wanted = {name for test in request.session.items for name in getattr(test, "fixturenames", ())}
    # Without the jars only those tests fail that ask for them.
    with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
        if "connector" in wanted:
            more["spark.jars"] = ",".join(request.getfixturevalue("connector"))
        if "delta" in wanted:
            more |= delta_spark.jvm_settings(delta_jars())
    scratch = tmp_path_factory.mktemp("spark")
    settings = SessionSettings(name="orderwire-tests", scratch=str(scratch), more=more)
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:  # the JVM passes it to every daemon
            patch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
            session = stack.enter_context(spark_session(settings))
        yield session


@pytest.fixture(scope="session")
def delta(spark: SparkSession) -> SparkSession:
    """A session with delta-spark, in the JVM of `spark`, which has no Delta catalog."""
    return delta_spark.with_delta(spark)


@pytest.fixture(scope="session")
def delta_sql(delta: SparkSession):
    """Run a statement with delta-spark. A table is named delta.`PATH`."""
    return partial(delta_spark.run_sql, delta)


@pytest.fixture
def checkpoint(tmp_path: Path) -> str:
    """Where a streaming query of this test keeps its progress."""
    return str(tmp_path / "checkpoint")


def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Reconnect to the JVM. After a timeout, each call would get the previous call's response."""
    if spark := (getattr(node, "funcargs", None) or {}).get("spark"):
        if connection := spark.sparkContext._gateway._gateway_client.get_thread_connection():
            connection.close()
        with contextlib.suppress(Py4JError, OSError):  # the JVM may have ended
            spark.sparkContext.cancelAllJobs()
            spark._jvm.SparkSession.setActiveSession(spark._jsparkSession)


@pytest.fixture(autouse=True)
def _no_query_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Stop what a test left running, so that it cannot disturb the next one."""
    yield
    CLIENTS.sweep(0)
    if "spark" in request.fixturenames:
        for name in {"spark", "delta"}.intersection(request.fixturenames):
            session: SparkSession = request.getfixturevalue(name)
            for query in session.streams.active:
                query.stop()


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """HOST:PORT of a broker of ours, for the whole test run."""
    with BrokerProcess.start(tmp_path_factory.mktemp("broker") / "data") as broker:
        yield broker.address


@pytest.fixture(scope="session")
def new_topic(servers: str) -> Callable[..., str]:
    """Make a topic of four partitions with a fresh name. It keeps records with old times too."""
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})

    def make(prefix: str, partitions: int = 4) -> str:
        name = f"{prefix}-{uuid.uuid4().hex[:8]}"
        topic = NewTopic(name, partitions, 1, config={"retention.ms": "-1"})
        (made,) = admin.create_topics([topic]).values()
        made.result(DEADLINE_S)
        return name

    return make
