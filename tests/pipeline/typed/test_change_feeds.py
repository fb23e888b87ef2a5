"""`orderwire ingest --format debezium` in a real Spark session, and with a real Debezium."""

import json
from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from debezium_harness.capture import capture
from debezium_harness.expected import BARE_SCHEMAS, BARE_UNITS, NOT_SENT, differences
from debezium_harness.feeds import FEEDS, TABLES, produce, recorded
from lake_harness.inline_spark import inline_spark
from registry_harness.server import RegistryServer

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import session
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.spark


@pytest.fixture
def mirror(tmp_path):
    """Return the rows of a topic's mirror, or the error."""

    def run(servers, topic, *options, status=0):
        line = ["ingest", "--address", servers, "--lake", str(tmp_path / "lake"), "--topic", topic]
        result = CliRunner().invoke(
            main, [*line, "--format=debezium", "--upsert", "--json", *options]
        )
        assert result.exit_code == status, result.output
        if status:
            return result.stderr
        assert json.loads(result.stdout)["added"][f"{topic}_dead_letters"] == 0
        return Lake(tmp_path / "lake").read_arrow(topic).to_pylist()

    return run


def declared(table):
    units = [f"--epoch-unit={name}={unit}" for name, unit in BARE_UNITS.get(table, {}).items()]
    return [f"--schema={BARE_SCHEMAS[table]}", *units]


def test_json_without_schemas_takes_its_types_from_the_declaration(
    spark, mirror, servers, new_topic, monkeypatch
):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    for table in ("types", "docs"):
        produce(servers, topic := new_topic(table, 3), recorded().topics[f"bare.public.{table}"])
        assert (
            differences(recorded().sources[table], mirror(servers, topic, *declared(table)))
            == set()
        )


@pytest.mark.needs("maven", "postgresql", "root")
@pytest.mark.usefixtures("spark")  # its JVM parses the declared schemas
def test_postgresql_is_mirrored_through_a_real_debezium(mirror, tmp_path, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(inline_spark()))
    with BrokerProcess.start(tmp_path / "data") as broker, RegistryServer() as registry:
        feeds = {name: FEEDS[name] for name in ("json", "bare", "avro")}
        real = capture(tmp_path, broker.address, registry, feeds)
        (tmp_path / "schemas").mkdir()
        files = []
        for number, text in enumerate(real.schemas, 1):
            if '"namespace":"avro.public.orders"' in text:
                (file := tmp_path / "schemas" / f"{number}.avsc").write_text(text)
                files += [f"--{place}schema-file={number}={file}" for place in ("", "key-")]
        runs = [("json", table, []) for table in TABLES]
        runs += [("bare", table, declared(table)) for table in BARE_SCHEMAS]
        for table in TABLES:
            runs.append(
                ("avro", table, files if table == "orders" else ["--schema-registry", registry.url])
            )
        for feed, table, options in runs:
            batches = ["--rows-max=7"] if table in ("orders", "docs") else []
            rows = mirror(broker.address, f"{feed}.public.{table}", *options, *batches)
            expected = NOT_SENT.get((feed, table), set())
            assert differences(real.sources[table], rows) == expected, (feed, table)
        error = mirror(broker.address, "json.public.emptied", status=1)
        assert ("the source table was truncated" in error, "Traceback" in error) == (True, False)
