"""Builds every Spark session: local by default, or on a cluster given its master's address.

Local sessions bind to 127.0.0.1, keep their files in one scratch folder, run their workers with the
current interpreter, and log only errors.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec
from py4j.protocol import Py4JError  # type: ignore[import-untyped]
from pyspark.sql import SparkSession

from orderwire.base.java import JavaMissingError, find_java
from orderwire.base.scratch import temporary_folder
from orderwire.pipeline.errors import OUT_OF_MEMORY, PipelineError, SparkMemoryError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.home import use_installed_pyspark
from orderwire.pipeline.spark.pools import is_stopped
from orderwire.pipeline.spark.sizes import BATCH_BYTES
from orderwire.pipeline.spark.user_settings import conf_folder, is_submitted, user_settings

_LOCAL = re.compile(r"local(\[|$|-cluster)")
_SOCKET_FOLDER_BYTES_MAX = 60  # a socket's path holds 104 bytes, and Spark's file names take 43
_SMALL_JVM = (
    *("-Xms32m", "-XX:MinHeapFreeRatio=20", "-XX:NewRatio=5"),
    *("-XX:+UnlockExperimentalVMOptions", "-XX:TrimNativeHeapInterval=10000"),
)
"""Grow the heap only as needed, and return freed native memory. Spark ignores unknown flags."""
_JAVA_OPTIONS = "spark.driver.extraJavaOptions"
_EXIT_OUT_OF_MEMORY = 52
_EXIT_SECONDS = 30
"""Longest wait for the exit status of a JVM that is shutting down."""


class SessionSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a Spark session."""

    name: str = "orderwire"
    master: str = "local[2]"
    """`local[N]`, `local[N,RETRIES]`, or `spark://HOST:PORT`."""
    quick: bool = True
    """Use C1, the serial collector and a small initial heap: half the startup CPU and less memory,
    but unsuited to minutes-long jobs."""
    optimizing: bool = False
    """With `quick`, also use C2. The JVM warms up more slowly, but then scans twice as fast."""
    memory_mib: int = 768
    """Heap size of the driver's JVM and, on a cluster, of each executor's."""
    shuffle_partitions: int = 2
    adaptive: bool = False
    """Adaptive query execution. Its planning cost pays off only for gigabytes of data."""
    scratch: str | None = None
    """Folder for shuffle files, the warehouse and temporary data; None uses a temporary one."""
    more: Mapping[str, str] = {}
    """Spark settings that override all others."""


def check_java() -> int:
    """Return the major version of the Java that Spark will start.  Raises JavaMissingError."""
    program, major = find_java("Spark")
    if compat.JAVA_MAJOR_MAX is not None and major > compat.JAVA_MAJOR_MAX:
        raise JavaMissingError(
            f"{program} is Java {major}, on which PySpark before 4.2 does not run. Upgrade "
            "PySpark, or set JAVA_HOME to Java 17 or 21"
        )
    return major


def spark_settings(settings: SessionSettings, scratch: Path) -> dict[str, str]:
    """Return a session's Spark configuration: our defaults, overridden by `settings.more`."""
    flags = [f"-Djava.io.tmpdir={scratch / 'tmp'}", f"-Dderby.system.home={scratch / 'derby'}"]
    flags += ["--add-opens=java.base/java.time.zone=ALL-UNNAMED"]  # for `align_zones`
    if not (conf_folder() / "log4j2.properties").exists():
        flags += [f"-Dlog4j2.configurationFile={_log_settings().as_uri()}"]
    if settings.quick:
        flags += [] if settings.optimizing else ["-XX:TieredStopAtLevel=1"]
        flags += ["-XX:+UseSerialGC", "-Xshare:auto", *_SMALL_JVM]
    ours = {
        "spark.app.name": settings.name,
        "spark.driver.memory": f"{settings.memory_mib}m",
        _JAVA_OPTIONS: shlex.join(flags),
        "spark.log.structuredLogging.enabled": "false",
        "spark.sql.adaptive.enabled": str(settings.adaptive).lower(),
        "spark.sql.execution.arrow.maxBytesPerBatch": str(BATCH_BYTES),
        "spark.sql.execution.arrow.pyspark.enabled": "true",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.shuffle.partitions": str(settings.shuffle_partitions),
        "spark.sql.streaming.metricsEnabled": "false",
        "spark.sql.streaming.stateStore.providerClass": (
            "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
        ),
        "spark.ui.enabled": str(not _LOCAL.match(settings.master)).lower(),
        "spark.ui.showConsoleProgress": "false",
    }
    if _LOCAL.match(settings.master):
        ours |= {
            "spark.driver.host": "127.0.0.1",
            "spark.driver.bindAddress": "127.0.0.1",
            "spark.local.dir": str(scratch / "local"),
            "spark.sql.warehouse.dir": str(scratch / "warehouse"),
        }
    else:
        ours["spark.executor.memory"] = f"{settings.memory_mib}m"
    return ours | compat.SESSION_SETTINGS | dict(settings.more)


def choose_master(master: str, *, is_default: bool) -> str:
    """Internal: let `spark.master` replace a default, and under spark-submit any local master."""
    is_replaced = is_default or (is_submitted() and _LOCAL.match(master))
    return user_settings().get("spark.master", master) if is_replaced else master


def _merged_settings(
    settings: SessionSettings, scratch: Path, workers: dict[str, str]
) -> dict[str, str]:
    """Return `spark_settings` without the defaults that the user's own settings replace."""
    given = user_settings()
    options = given.get(_JAVA_OPTIONS, "")
    if "-X" in options + given.get("spark.driver.defaultJavaOptions", ""):
        settings = msgspec.structs.replace(settings, quick=False)  # Java refuses two collectors
    ours = spark_settings(settings, scratch) | workers
    usual = SessionSettings(name=settings.name, master=settings.master)
    defaults = spark_settings(usual, scratch) | workers
    merged = {k: v for k, v in ours.items() if k not in given or v != defaults.get(k)}
    merged[_JAVA_OPTIONS] = f"{ours[_JAVA_OPTIONS]} {options}"
    if "spark.driver.host" in given:  # the driver must listen there
        merged.pop("spark.driver.bindAddress", None)
    return merged | dict(settings.more)


@contextmanager
def spark_session(settings: SessionSettings | None = None) -> Iterator[SparkSession]:
    """Start a session and yield it; then stop it and remove its temporary scratch folder.

    Use one session per process: Spark's sessions share a JVM, so a second one keeps the first one's
    memory and flags. The settings of spark-submit, `PYSPARK_SUBMIT_ARGS` and `spark-defaults.conf`
    replace Orderwire's, except for those that `settings` changes from their defaults.

    Raises JavaMissingError before anything is started, and SparkMemoryError if the work fails
    because the JVM has run out of memory.
    """
    settings = settings or SessionSettings()
    check_java()
    # PySpark checks the version of pandas even for Arrow tables, which it never converts to pandas.
    warnings.filterwarnings("ignore", "PySpark does not yet fully support pandas", FutureWarning)
    is_default = settings.master == SessionSettings().master and "spark.master" not in settings.more
    master = choose_master(settings.master, is_default=is_default)
    settings = msgspec.structs.replace(settings, master=master)
    if not is_submitted():
        _set_environment(local=bool(_LOCAL.match(master)))
    builder = SparkSession.builder.master(master)
    with ExitStack() as held:
        scratch = Path(settings.scratch or held.enter_context(temporary_folder("orderwire-spark-")))
        (scratch / "tmp").mkdir(parents=True, exist_ok=True)
        workers = held.enter_context(_worker_sockets(master)) | _worker_daemon(master)
        for name, value in _merged_settings(settings, scratch, workers).items():
            builder = builder.config(name, value)
        session = builder.getOrCreate()
        try:
            with _explaining_jvm_failure(session):
                yield session
        finally:
            with _explaining_jvm_failure(session):
                for query in session.streams.active:
                    query.stop()
                session.stop()


@contextmanager
def _explaining_jvm_failure(session: SparkSession) -> Iterator[None]:
    """Name the cause if the JVM fails. Py4J reports only that its connection is refused."""
    process = compat.jvm_process()
    try:
        yield
    except Exception as error:
        text = ""
        running = False
        with suppress(Py4JError, OSError):
            text = str(error)  # a Java exception's text comes from the JVM
            running = compat.was_stopped_by_caller(session) or not is_stopped(session)
        if "java.lang.OutOfMemoryError" in text:
            raise SparkMemoryError(OUT_OF_MEMORY) from error
        if running or process is None:
            raise
        with suppress(subprocess.TimeoutExpired):
            process.wait(_EXIT_SECONDS)
        if process.returncode == _EXIT_OUT_OF_MEMORY:
            raise SparkMemoryError(OUT_OF_MEMORY) from error
        if process.returncode == -signal.SIGKILL:
            raise PipelineError(
                "Spark's JVM was killed, as happens when the machine or container runs out of "
                "memory; committed data is kept. Free memory or use fewer cores, and run again"
            ) from error
        raise


def _worker_daemon(master: str) -> dict[str, str]:
    """Return the setting for our daemon, if the workers run this interpreter.

    Spark ignores it for the workers that plan a data source.
    """
    if master.partition("[")[0] != "local" or is_submitted():
        return {}
    return {"spark.python.daemon.module": "orderwire.pipeline.spark.daemon"}


@contextmanager
def _worker_sockets(master: str) -> Iterator[dict[str, str]]:
    """Yield the settings that connect a local JVM to Python through private Unix sockets.

    By default Spark listens on a new TCP port for each result and accepts only one connection. A
    client that still retries a former user of that port fails the job with "Authentication failed".
    """
    with temporary_folder("orderwire-") as own, _short_name(own) as folder:
        if _LOCAL.match(master) and folder:
            prefix = "spark.python.unix.domain.socket"
            yield {f"{prefix}.enabled": "true", f"{prefix}.dir": folder}
        else:
            yield {}


@contextmanager
def _short_name(folder: Path) -> Iterator[str | None]:
    """Yield a name of the folder that suits sockets, if there is one. Linux has one in /proc."""
    if len(os.fsencode(folder)) <= _SOCKET_FOLDER_BYTES_MAX:
        yield str(folder)
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        link = Path("/proc/self/fd").resolve() / str(descriptor)
        # The links of a process that has gained privileges belong to root.
        yield str(link) if link.exists() and link.lstat().st_uid == os.geteuid() else None
    finally:
        os.close(descriptor)


def _log_settings() -> Path:
    return Path(__file__).with_name("log4j2.properties")


def _set_environment(*, local: bool) -> None:
    """Set the options that Spark's launcher reads only from the environment."""
    if local:
        use_installed_pyspark()
        os.environ["PYSPARK_PYTHON"] = sys.executable
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    else:
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    os.environ["PYSPARK_DRIVER_PYTHON"] = sys.executable
    folder, name = os.path.split(sys.executable)
    if needs_quotes := shlex.quote(sys.executable) != sys.executable:
        # Spark passes this value to a shell unquoted, and silently loads no Python data source if
        # that fails. Let it find an interpreter whose path has a space through PATH instead.
        os.environ["PYSPARK_DRIVER_PYTHON"] = name
    if needs_quotes or not local:  # the driver plans a source with the executors' command
        os.environ["PATH"] = os.pathsep.join(dict.fromkeys([folder, *os.get_exec_path()]))
