"""A team's brokers, with SCRAM logins and ACLs, and without automatic topics.

with ApacheCluster(folder, 3) as brokers:
    brokers.add_user("ingest")
    brokers.allow("ingest", "READ", "site*")
    brokers.restart_in_turn()
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property

from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire.net.child_process import reap
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire_lab.chaos.cluster_process import ClusterProcess

ADMIN = "admin"
MECHANISM = "SCRAM-SHA-256"
_ITERATIONS = 4_096
_PROPAGATION_S = 0.5
"""How long the other nodes get to learn of a change that one node has confirmed."""
_QUIET = {"log_level": 0, "reconnect.backoff.max.ms": 200}
until = Poller(interval_s=0.1).blocking


class Cluster:
    """Nodes on loopback, which run within `with`. `ADMIN` may do everything.

    Without `logins`, every client may. With `keys`, a folder in which `orderwire certs` has made
    the certificate `server`, clients use TLS. If `is_forwarded`, each node has a second listener,
    which advertises an address that the caller forwards to it.
    """

    def __init__(
        self,
        folder,
        nodes=1,
        *,
        allows_without_acl=False,
        logins=True,
        keys=None,
        is_forwarded=False,
    ):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.keys = folder, keys
        self.logins, self.allows_without_acl = logins, allows_without_acl
        self.protocol = ("SASL_" if logins else "") + ("SSL" if keys else "PLAINTEXT")
        self.addresses = list(free_members(*map(str, range(nodes))).values())
        self.address = ",".join(self.addresses)
        self.forwards = [
            tuple(free_members("advertised", "listener").values())
            for _ in range(nodes * is_forwarded)
        ]
        self.processes = {}
        """The running nodes, by their index in `addresses`, which is also their broker id."""

    def _spawn(self, node):
        raise NotImplementedError

    def __enter__(self):
        try:
            self.start(*range(len(self.addresses)))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        vars(self).pop("admin", None)
        for node in list(self.processes):
            self.kill(node)

    def start(self, *nodes):
        """Wait until all running nodes serve, and their replicas are in sync."""
        with ThreadPoolExecutor(len(nodes)) as starters:
            list(starters.map(self._start, nodes))
        until(self._is_in_sync, f"the brokers in {self.folder} are not in sync")

    def _start(self, node):
        self.processes[node] = self._spawn(node)

    def stop(self, node):
        """Stop a node as its operator does, so that it hands over its partitions."""
        self.processes[node].terminate()
        reap(self.processes.pop(node), DEADLINE_S)

    def kill(self, node):
        reap(self.processes.pop(node))

    def restart_in_turn(self):
        for node in range(len(self.addresses)):
            self.stop(node)
            self.start(node)

    def _is_in_sync(self):
        ended = [node for node, process in self.processes.items() if process.poll() is not None]
        assert not ended, f"the nodes {ended} have ended; read their logs in {self.folder}"
        with suppress(KafkaException):
            metadata = self.admin.list_topics(timeout=1)  # expires
            running = set(self.processes)
            return running <= set(metadata.brokers) and all(
                running & set(partition.replicas) <= set(partition.isrs)
                for topic in metadata.topics.values()
                for partition in topic.partitions.values()
            )
        return False

    @staticmethod
    def password(user):
        return f"{user}-secret"

    def login(self, user=ADMIN):
        """Return a user's settings for librdkafka, without the address."""
        settings = {"security.protocol": self.protocol}
        if self.keys:
            settings["ssl.ca.location"] = str(self.keys / "ca.pem")
        if self.logins:
            settings["sasl.mechanism"] = MECHANISM
            settings |= {"sasl.username": user, "sasl.password": self.password(user)}
        return settings

    def config(self, user=ADMIN):
        return self.login(user) | {"bootstrap.servers": self.address}

    def login_file(self, user=ADMIN):
        """Return a file for `--client-config`."""
        file = self.folder / f"{user.replace('/', '.')}.properties"
        file.touch(0o600)
        file.write_text("".join(f"{key}={value}\n" for key, value in self.login(user).items()))
        return file

    @cached_property
    def admin(self):
        return AdminClient(self.config() | _QUIET)

    def add_user(self, user):
        """Create a login without any ACL, and return its file."""
        info = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, _ITERATIONS)
        change = UserScramCredentialUpsertion(user, info, self.password(user).encode())
        _results(self.admin.alter_user_scram_credentials([change]))
        for address in (self.addresses[node] for node in self.processes):
            client = AdminClient(self.login(user) | _QUIET | {"bootstrap.servers": address})
            client.list_topics(timeout=DEADLINE_S)
        return self.login_file(user)

    def allow(self, user, operations, *names, resource="TOPIC", permission="ALLOW"):
        """Add ACLs for operations such as "READ,DESCRIBE". A name such as `site*` is a prefix."""
        rules = [
            (
                ResourceType[resource],
                name if name == "*" else name.removesuffix("*"),
                ResourcePatternType["PREFIXED" if name[1:].endswith("*") else "LITERAL"],
                f"User:{user}",
                "*",
                AclOperation[operation],
                AclPermissionType[permission],
            )
            for name in names
            for operation in operations.split(",")
        ]
        _results(self.admin.create_acls([AclBinding(*rule) for rule in rules]))
        until(lambda: all(self._has(rule) for rule in rules))
        self._propagate()

    def _has(self, rule):
        return self.admin.describe_acls(AclBindingFilter(*rule)).result(DEADLINE_S)

    def create_topics(self, *names, partitions=1, config=None):
        topics = [NewTopic(name, partitions, config=config or {}) for name in names]
        _results(self.admin.create_topics(topics))
        until(lambda: set(names) <= set(self.admin.list_topics(timeout=DEADLINE_S).topics))
        self._propagate()

    def _propagate(self):
        """librdkafka cannot ask a chosen node."""
        time.sleep(_PROPAGATION_S * (len(self.addresses) > 1))


class StandaloneBroker(Cluster):
    """One Orderwire broker without ZooKeeper. Unlike the others, it creates topics on demand."""

    _ensemble = ""

    def __enter__(self):
        users = self.folder / "users.txt"
        users.touch(0o600)
        users.write_text(f"{ADMIN}={self.password(ADMIN)}\n")
        return super().__enter__()

    def _options(self, node):
        security = [f"sasl={MECHANISM}"] * self.logins
        if self.keys:
            security += [f"tls-cert={self.keys}/server.pem", f"tls-key={self.keys}/server.key"]
        yield from security
        if self.logins:
            yield from (f"users={self.folder}/users.txt", "authorize", f"super-user=User:{ADMIN}")
            yield from ["allow-without-acl"] * self.allows_without_acl
        if self.forwards:
            forward = "listener=name=forwarded,advertise={},listen={}".format(*self.forwards[node])
            yield ",".join([forward, *security])

    def _spawn(self, node):
        options = [f"--{each}" for each in self._options(node)]
        brokers = ClusterProcess(self.folder, self._ensemble, None, options)
        return brokers.launch(node, self.addresses[node])._process


class OrderwireCluster(StandaloneBroker):
    """Brokers as the deployment guide runs them without `up`, and their ZooKeeper."""

    def __enter__(self):
        self.zookeeper = managed_zookeeper(self.folder / "zookeeper")
        self.zookeeper.start()
        self._ensemble = self.zookeeper.address
        return super().__enter__()

    def __exit__(self, *_):
        super().__exit__()
        self.zookeeper.stop()

    def _options(self, node):
        nodes = len(self.addresses)
        yield from (f"replication={nodes}", f"topic-config=min.insync.replicas={nodes // 2 + 1}")
        yield "no-auto-create"
        yield from super()._options(node)


def _results(futures):
    return [future.result(DEADLINE_S) for future in futures.values()]
