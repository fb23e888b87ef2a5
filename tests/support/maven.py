"""The tests' Java dependencies, from Maven Central. Run this file to download those of CI."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Sequence
from importlib.metadata import distribution
from pathlib import Path

from isolation import exclusive, host_network
from spark_versions import NEWEST, OLDEST

KAFKA_VERSION = "4.4.0"
KAFKA_MODULES = (
    "kafka_2.13",
    "kafka-tools",
    "kafka-clients",
    "kafka-streams",
    "connect-runtime",
    "connect-file",
)
CONNECTOR = f"org.apache.spark:spark-sql-kafka-0-10_2.13:{NEWEST}"
DELTA_CONNECTORS = {
    "4.0": "io.delta:delta-spark_4.0_2.13:4.4.1",
    "4.1": "io.delta:delta-spark_4.1_2.13:4.4.1",
    "4.2": "io.delta:delta-spark_4.2_2.13:4.4.1",
    "4.3": "io.delta:delta-spark_4.3_2.13:4.5.0",
}
ICEBERG_VERSION = "1.12.0"
JDBC_DRIVERS = ("com.mysql:mysql-connector-j:26.10.0", "org.mariadb.jdbc:mariadb-java-client:4.0.0")
TIMEOUT_S = 600
_IN_PYSPARK = (
    "com.google.code.findbugs:jsr305",
    "org.apache.hadoop:hadoop-client-runtime",
    "org.apache.spark:spark-tags_2.13",
    "org.lz4:lz4-java",
    "at.yawk.lz4:lz4-java",
    "org.scala-lang.modules:scala-parallel-collections_2.13",
    "org.scala-lang:scala-library",
    "org.slf4j:slf4j-api",
    "org.xerial.snappy:snappy-java",
)
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orderwire-ci/maven")
_POM = """<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>tests</groupId><artifactId>jars</artifactId><version>1</version><dependencies>
<dependency>{artifact}<exclusions>{exclusions}</exclusions></dependency>
</dependencies></project>"""


def resolve_jars(artifact: str, exclude: Sequence[str] = ()) -> list[str]:
    """Return the jars of `group:name:version` and its dependencies. Maven runs only once."""
    exclusions = "".join(f"<exclusion>{_coordinates(each)}</exclusion>" for each in exclude)
    pom = _POM.format(artifact=_coordinates(artifact), exclusions=exclusions)
    output = _CACHE / hashlib.sha256(pom.encode()).hexdigest()[:16] / "class-path"
    if jars := _resolved(output):
        return jars
    maven = shutil.which("mvn")
    assert maven is not None, "mvn is missing: install Maven (Debian: apt-get install maven)"
    with exclusive("maven"), host_network():  # concurrent downloads corrupt the local repository
        if not _resolved(output):
            output.parent.mkdir(parents=True, exist_ok=True)
            output.with_name("pom.xml").write_text(pom)
            done = subprocess.run(
                [maven, "-q", "-B", "dependency:build-classpath", "-Dmdep.outputFile=partial"],
                cwd=output.parent,
                env={"MAVEN_OPTS": "-XX:TieredStopAtLevel=1"} | os.environ,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
            assert done.returncode == 0, done.stdout + done.stderr
            output.with_name("partial").replace(output)
    return _resolved(output)


def kafka_jars(module: str) -> list[str]:
    """Return the jars of a module of Apache Kafka, such as `kafka-streams`."""
    return resolve_jars(f"org.apache.kafka:{module}:{KAFKA_VERSION}")


def connector_jars() -> list[str]:
    """Return the jars of Spark's own Kafka connector that PySpark lacks."""
    return resolve_jars(CONNECTOR, exclude=_IN_PYSPARK)


def delta_jars(version: str = NEWEST) -> list[str]:
    """Return the jars of delta-spark that this version of PySpark lacks."""
    # No test uses Unity Catalog, and Maven does not find the client that delta-spark 4.5.0 names.
    exclude = (*_IN_PYSPARK, "io.unitycatalog:*")
    jars = resolve_jars(DELTA_CONNECTORS[_minor(version)], exclude)
    return [jar for jar in jars if Path(jar).name.startswith("delta-")]


def iceberg_jars(version: str) -> list[str]:
    """Return Iceberg's runtime for this version of PySpark. Only 4.0 and 4.1 have one."""
    runtime = f"iceberg-spark-runtime-{_minor(version)}_2.13"
    return resolve_jars(f"org.apache.iceberg:{runtime}:{ICEBERG_VERSION}", exclude=["*:*"])


def s3a_jars() -> list[str]:
    """Return the jars of the S3 file system for PySpark's version of Hadoop."""
    (hadoop,) = distribution("pyspark").locate_file("pyspark/jars").glob("hadoop-client-api-*.jar")
    return resolve_jars(f"org.apache.hadoop:hadoop-aws:{hadoop.stem.rpartition('-')[2]}")


def jdbc_jars() -> list[str]:
    """Return the jars of the drivers for MySQL and MariaDB, which need no others."""
    return [jar for driver in JDBC_DRIVERS for jar in resolve_jars(driver, exclude=["*:*"])]


def _minor(version: str) -> str:
    return version.rpartition(".")[0]


def _resolved(output: Path) -> list[str]:
    jars = output.read_text().split(os.pathsep) if output.exists() else []
    return jars if all(map(os.path.exists, jars)) else []


def _coordinates(artifact: str) -> str:
    parts = zip(("groupId", "artifactId", "version"), artifact.split(":"), strict=False)
    return "".join(f"<{tag}>{value}</{tag}>" for tag, value in parts)


if __name__ == "__main__":
    connector_jars()
    for module in KAFKA_MODULES:
        kafka_jars(module)
    s3a_jars()
    delta_jars()
    delta_jars(OLDEST)
    iceberg_jars(OLDEST)
    jdbc_jars()
