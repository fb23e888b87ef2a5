"""A standalone Spark cluster on loopback. It needs user and mount namespaces."""

import os
import site
import sys
import venv
from pathlib import Path

import psutil
import pyspark
from loopback import free_members

import orderwire
from orderwire.net.child_process import kill_group, log_tail, reap, spawn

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
        address = free_members("master")["master"]
        self.url = f"spark://{address}"
        self.master = self._daemon("master.Master", "--port", address.partition(":")[2])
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

    def start_driver(self, *command, **variables):
        """A driver takes all cores, so this ends the previous one."""
        if self.driver and self.driver.poll() is None:
            kill_group(self.driver.pid)
        environment = {k: v for k, v in os.environ.items() if "SPARK" not in k}
        environment |= {"TMPDIR": str(self.driver_folder), "COLUMNS": "200"} | variables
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
            "JAVA_TOOL_OPTIONS": os.environ.get("SPARK_SUBMIT_OPTS", ""),
        }
        log = self.folder / f"{name}.log"
        process = spawn([*map(str, command)], log, cwd=self.driver_folder, env=environment)
        self._held.callback(reap, process)
        self._held.callback(kill_group, process.pid)
        return process
