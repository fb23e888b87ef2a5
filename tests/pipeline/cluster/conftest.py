"""An S3 server and a standalone Spark cluster, both on loopback."""

import json
import os
import shutil
import site
import subprocess
import sys
import time
import venv
from contextlib import ExitStack
from pathlib import Path

import psutil
import pyspark
import pytest
from loopback import free_members
from polling import DEADLINE_S
from pyarrow.fs import S3FileSystem

import orderwire
from orderwire.aio.child_process import kill_group, log_tail, reap, spawn
from orderwire.trace.locations import locate, put

KEY, SECRET = "test-key", "test-secret"
PLAIN_WORKER = (
    "pyspark",
    "py4j",
    "pyarrow",
    "pandas",
    "numpy",
    "dateutil",
    "pytz",
    "tzdata",
    "six",
)


def require(available, reason):
    if not available:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


def free_ports(*names):
    return {name: address.partition(":")[2] for name, address in free_members(*names).items()}


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    """The endpoint of a SeaweedFS server, which may still be starting."""
    require(shutil.which("weed"), "needs SeaweedFS (conda-forge: seaweedfs)")
    folder = tmp_path_factory.mktemp("s3")
    user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user | {"actions": ["Admin"]}]}))
    parts = ("master", "volume", "filer", "s3")
    ports = free_ports(*(f"{part}.port{grpc}" for part in parts for grpc in ("", ".grpc")))
    options = {
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "dir": ".",
        "master.telemetry": "false",
        "master.peers": "none",
        "master.volumeSizeLimitMB": 64,
        "volume.max": 32,
        "volume.minFreeSpace": "50MiB",
        "filer.localSocket": "filer.sock",
        "s3.localSocket": "s3.sock",
        "s3.port.iceberg": 0,
        "s3.config": "s3.json",
    }
    flags = [f"-{name}={value}" for name, value in (options | ports).items()]
    environment = {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_DISABLED": "true"}
    server = spawn(["weed", "server", "-s3", *flags], folder / "log", cwd=folder, env=environment)
    yield f"http://127.0.0.1:{ports['s3.port']}"
    reap(server)


@pytest.fixture(scope="module")
def bucket(seaweedfs):
    """A bucket, with an environment that keeps every client away from any other endpoint."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("AWS_"):
                patch.delenv(name)
        for name, value in {
            "AWS_ENDPOINT_URL": seaweedfs,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
        }.items():
            patch.setenv(name, value)
        store = S3FileSystem(
            endpoint_override=seaweedfs,
            region="us-east-1",
            access_key=KEY,
            secret_key=SECRET,
            allow_bucket_creation=True,
        )
        deadline = time.monotonic() + DEADLINE_S
        while True:
            try:
                store.create_dir("tests")
                put(locate("s3://tests/ready"), b"yes", sync=False)
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
        yield locate("s3://tests")


class Cluster:
    """A master, and workers that see neither Orderwire nor the driver's interpreter and folder."""

    def __init__(self, folder, held):
        self.folder, self._held, self.driver = folder, held, None
        self.driver_folder = folder / "driver"
        self.driver_folder.mkdir()
        self.home = folder / "spark"
        self.home.mkdir()
        for name in ("bin", "jars"):
            (self.home / name).symlink_to(Path(pyspark.__file__).with_name(name))
        venv.create(folder / "python", symlinks=True)
        (packages,) = folder.glob("python/lib/python*/site-packages")
        for entry in Path(site.getsitepackages()[0]).iterdir():
            if entry.stem in PLAIN_WORKER:
                (packages / entry.name).symlink_to(entry)
        port = free_ports("master")["master"]
        self.url = f"spark://127.0.0.1:{port}"
        self._daemon("master.Master", "--port", port)
        self.workers = [self.start_worker(), self.start_worker()]

    def start_worker(self):
        options = ("--cores", 1, "--memory", "1g", "--work-dir", self.folder / "work")
        return self._daemon("worker.Worker", *options, self.url)

    def replace_worker(self, worker):
        """Kill a worker with its executor, and start another."""
        kill_group(worker.pid)
        self.workers[self.workers.index(worker)] = self.start_worker()

    def worker_of(self, pid):
        ancestors = {each.pid for each in psutil.Process(pid).parents()}
        [worker] = [each for each in self.workers if each.pid in ancestors]
        return worker

    def start_driver(self, *command):
        """A driver takes all cores, so this ends the previous one."""
        if self.driver and self.driver.poll() is None:
            kill_group(self.driver.pid)
        environment = {k: v for k, v in os.environ.items() if "SPARK" not in k}
        environment |= {"TMPDIR": str(self.driver_folder), "COLUMNS": "200"}
        self.driver = self._spawn(command, "driver", Path(sys.executable).parent, environment)
        return self.driver

    def log(self):
        return log_tail(self.folder / "driver.log")

    def _daemon(self, name, *options):
        hidden = (self.driver_folder, Path(orderwire.__file__).parents[1], Path(sys.prefix, "bin"))
        hide = 'for _ in 1 2 3; do mount -t tmpfs none "$1" || exit; shift; done; cd /; exec "$@"'
        isolated = ["unshare", "-Urm", "sh", "-c", hide, "sh", *hidden]
        daemon = [self.home / "bin/spark-class", f"org.apache.spark.deploy.{name}"]
        environment = {
            "JAVA_HOME": os.environ.get("JAVA_HOME", ""),
            "SPARK_MASTER_OPTS": "-Dspark.master.rest.enabled=false",
            "SPARK_LOCAL_DIRS": str(self.folder / "local"),
        }
        command = [*isolated, *daemon, "--host", "127.0.0.1", "--webui-port", "0", *options]
        return self._spawn(command, name, self.folder / "python/bin", environment)

    def _spawn(self, command, name, python, environment):
        environment |= {
            "PATH": f"{python}:{os.environ['PATH']}",
            "SPARK_HOME": str(self.home),
            "SPARK_LOCAL_IP": "127.0.0.1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "JAVA_TOOL_OPTIONS": os.environ["SPARK_SUBMIT_OPTS"],
        }
        log = self.folder / f"{name}.log"
        process = spawn([*map(str, command)], log, cwd=self.driver_folder, env=environment)
        self._held.callback(reap, process)
        self._held.callback(kill_group, process.pid)
        return process


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    isolates = shutil.which("unshare") and not subprocess.call(["unshare", "-Urm", "true"])
    require(isolates, "needs user and mount namespaces")
    with ExitStack() as held:
        yield Cluster(tmp_path_factory.mktemp("cluster"), held)
