"""The fleet on a team's own engines: three brokers, a standalone Spark cluster and S3."""

import re
import subprocess
from collections import defaultdict
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import mkdtemp

from apache_kafka import SMALL_JVM, ApacheCluster
from broker_harness.monitoring import get
from kafka_cluster import OrderwireCluster
from lake_harness.counting_proxy import counting_proxy
from lake_harness.object_store import running_store, using_bucket
from lake_harness.spark_cluster import Cluster
from loopback import free_members
from polling import Poller
from process_harness.set_ups import configure
from snippets import section, snippets

from fleet_harness.site import Fleet
from fleet_harness.traffic import BRIDGED, RECORD_MIB, REMOTE, ROBOTS, SCANNING
from orderwire.net.addresses import split_address
from orderwire_lab.chaos.wires import Wires

FAST_TLS = (
    "-XX:TieredStopAtLevel=4",
    f"-XX:CompilerDirectivesFile={Path(__file__).with_name('optimized_ciphers.json')}",
    "-XX:CompileCommand=CompileThresholdScaling,com/sun/crypto/provider/*.*,0.05",
)
"""Only the optimising compiler uses the processor's AES instructions, as a team's Kafka does.

Without them, each transfer of the 63 MiB point cloud costs a broker several seconds of CPU time.
"""
BROKERS = {
    "apache": partial(ApacheCluster, jvm=(*SMALL_JVM, "-Xmx1g", *FAST_TLS)),
    "orderwire": OrderwireCluster,
}
S3_DELAY_S = 0.02
EVENT_LOG = """
spark.eventLog.enabled true
spark.eventLog.dir file://{}
spark.eventLog.compress false
spark.eventLog.rolling.enabled false
"""
_LIST_ACLS = 'kafka-acls.sh() { echo "$@" >&3; }; exec 3>&1\n'


def guide_rights():
    """Yield the user, resource type, operations and names of the Apache Kafka guide's ACLs."""
    block, *_ = snippets(section("docs/guides/apache-kafka.md", "Grant the rights"))
    commands = subprocess.check_output(["bash", "-ec", _LIST_ACLS + block.code], text=True)
    for command in commands.splitlines():
        given = defaultdict(list)
        for option, value in re.findall(r"--(\S+) ?((?!--)\S*)", command):
            given[option].append(value)
        suffix = "*" * (given["resource-pattern-type"] == ["prefixed"])
        operations = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", ",".join(given["operation"])).upper()
        names = {"TOPIC": given["topic"], "GROUP": given["group"]}
        names["BROKER"] = ["kafka-cluster" for _ in given["cluster"]]
        for principal, resource in product(given["allow-principal"], names):
            if own := [name + suffix for name in names[resource]]:
                yield principal.removeprefix("User:"), resource, operations, own


class OwnEngines(Fleet):
    """The ingest and the console are services, whose logins have only the guide's rights.

    Their requests to S3 are delayed, and `proxy` counts the ingest's. `probes` has the address of
    each service's and bridge's /readyz.
    """

    def __init__(self, stack, folder, brokers, *, allows_without_acl, is_disrupted):
        super().__init__(stack, folder)
        self.has_clouds = is_disrupted
        self.probes = free_members("ingest", "console", *(ROBOTS[robot] for robot in BRIDGED))
        self.metrics = self.probes["ingest"]
        endpoint = stack.enter_context(running_store(self._new_folder("s3")))
        self.spark = Cluster(self._new_folder("spark"), stack)
        self.brokers = BROKERS[brokers](
            folder / "brokers",
            3,
            allows_without_acl=allows_without_acl,
            keys=folder / "keys",
            is_forwarded=is_disrupted,
        )
        self.address = stack.enter_context(self.brokers).address
        self.wires = stack.enter_context(closing(Wires()))
        for advertised, listener in self.brokers.forwards:
            self.wires.forward("uplink", listener, split_address(advertised)[1])
        self._grant_rights()
        self.lake = stack.enter_context(using_bucket(endpoint)) / "lake"
        self.proxy = stack.enter_context(counting_proxy(endpoint, S3_DELAY_S))
        self.start_ingest()
        self._start_console(stack.enter_context(counting_proxy(endpoint, S3_DELAY_S)))
        special = {robot: {"http": self.probes[ROBOTS[robot]]} for robot in BRIDGED}
        if is_disrupted:
            special[SCANNING] |= {"record-mib": RECORD_MIB, "upload-kbit": None}
            special[REMOTE]["brokers"] = ",".join(source for source, _ in self.brokers.forwards)
        self._enrol_all(self.brokers.login_file("operator"), special)

    def _new_folder(self, name):
        (self.folder / name).mkdir()
        return self.folder / name

    def _grant_rights(self):
        self.brokers.login_file().replace(self.folder / "admin.properties")
        for user in "operator", "ingest", "console":
            self.brokers.add_user(user)
        for user, resource, operations, names in guide_rights():
            self.brokers.allow(user, operations, *names, resource=resource)

    def start_ingest(self):
        file = self.folder / "ingest.toml"
        changes = {
            "brokers": self.address,
            "client-config": str(self.brokers.login_file("ingest")),
            "lake": str(self.lake),
            "master": self.spark.url,
            "follow": True,
            "http": self.metrics,
        }
        configure(file, changes)
        self.spark_events = Path(mkdtemp(prefix="events-", dir=self.folder))
        (self.spark_events / "spark-defaults.conf").write_text(EVENT_LOG.format(self.spark_events))
        variables = {"AWS_ENDPOINT_URL": self.proxy.url, "SPARK_CONF_DIR": str(self.spark_events)}
        self.server = self.spark.start_driver("orderwire", "ingest", "--config", file, **variables)

    def programs(self):
        """Return the processes that run now, by their purpose."""
        return {
            "ingest's driver": [self.server],
            "Spark's workers": self.spark.workers,
            "brokers": self.brokers.processes.values(),
            "console": [self.console],
        }

    def _start_console(self, proxy):
        options = {
            "brokers": self.address,
            "client-config": self.brokers.login_file("console"),
            "lake": self.lake,
            "listen": free_members("page")["page"],
            "http": self.probes["console"],
        }
        command = "orderwire", "web", *(f"--{name}={value}" for name, value in options.items())
        variables = {"AWS_ENDPOINT_URL": proxy.url, "ORDERWIRE_RUNTIME_DIR": str(self.folder)}
        self.console = self.start("console", None, *command, **variables)

    def stop_server(self, seconds):
        """The ingest commits the waiting records before it ends."""
        self.server.terminate()
        assert self.server.wait(seconds) == 0, self.spark.log()

    def probe(self, name):
        return get(self.probes[name], "/readyz")

    def await_ready(self, *names):
        for name in names:
            self.until(lambda name=name: self.probe(name)[0] == 200, f"{name} is not ready")

    def until(self, condition, what):
        """Wait, as long as no service ends."""

        def check():
            assert self.server.poll() is None, self.spark.log()
            assert self.console.poll() is None, self.output("console")
            return condition()

        return Poller(interval_s=2).blocking(check, what)  # most conditions read from S3
