"""The service's processes, each replica on a host of its own."""

import contextlib
import json
import re
import runpy
import signal
import sys
from http.client import HTTPConnection
from pathlib import Path

import msgspec
from broker_harness.persistent_topics import consume
from namespaces import network
from polling import DEADLINE_S, Poller

from orderwire import Trace
from orderwire.sync import Participant
from orderwire.verify.batch.audit import audit
from orderwire.verify.batch.source import open_source

EXAMPLE = Path(__file__).parents[3] / "examples/book_service"
VOTERS = ("a", "b", "c")
LATE = "late"
CLIENTS = tuple(f"client{number}" for number in range(10))
LOG_PORT, HTTP_PORT = 9092, 8000
WITHOUT_JAVA = ("env", "-u", "JAVA_HOME", "PATH=/nonexistent", sys.executable)

until = Poller(interval_s=0.1).blocking


class Service:
    """`client0` has a host of its own, and the other clients share one."""

    def __init__(self, folder, hosts, rate):
        self.folder, self._rate = folder, rate
        self.server, shared, *own = hosts
        self.hosts = dict.fromkeys(CLIENTS, shared)
        self.hosts.update(zip((*VOTERS, LATE, CLIENTS[0]), own, strict=True))
        self.address = f"{self.server.address}:{LOG_PORT}"
        self.running = {}
        self.placed, self.in_doubt = set(), set()
        """The ids of the orders that were sent over HTTP."""

    def start_server(self):
        """Without Java on its PATH, `up` runs only a broker and discovery."""
        options = ("--data", self.folder / "data", "--listen", self.address, "--insecure")
        command = ("-m", "orderwire", "up", *options, "--no-web", "--json", "--end-with-input")
        with open(self.folder / "up.err", "a") as errors:
            self.up = self.server.start(*WITHOUT_JAVA, *command, stderr=errors)
        assert self.up.stdout.readline(), (self.folder / "up.err").read_text()

    def start(self, name, *options):
        if name in CLIENTS:
            program = ("client.py", "--rate", self._rate / len(CLIENTS))
        else:
            program = ("replica.py", "--port", HTTP_PORT)
        common = ("--address", self.address, "--insecure", "--trace", self.folder / "trace")
        files = self.folder / f"{name}.out", self.folder / f"{name}.err"
        with open(files[0], "a") as output, open(files[1], "a") as errors:
            self.running[name] = self.hosts[name].python(
                *(EXAMPLE / program[0], name, *program[1:], *common, "--verbose", *options),
                stdout=output,
                stderr=errors,
            )

    def start_from_snapshot(self, name, source):
        file = self.folder / f"{name}.json"
        file.write_text(json.dumps(self.request(source, "/snapshot")))
        self.start(name, "--snapshot", file)

    def stop(self, *names, how=signal.SIGINT):
        self.check_alive()
        for name in names:
            self.running[name].send_signal(how)
        for name in names:
            self.running.pop(name).wait(DEADLINE_S)

    def check_alive(self):
        for name, process in self.running.items():
            if process.poll() is not None:
                errors = (self.folder / f"{name}.err").read_text()
                raise AssertionError(f"{name} has ended: {errors[-3_000:]}")

    @property
    def replicas(self):
        return [name for name in self.running if name not in CLIENTS]

    def request(self, name, path, method="GET"):
        """Return a replica's response, or None if it does not listen yet."""
        self.check_alive()
        connection = HTTPConnection("127.0.0.1", HTTP_PORT, timeout=DEADLINE_S)
        with self.hosts[name].entered(), contextlib.closing(connection):
            try:
                connection.request(method, path)
            except ConnectionRefusedError:
                return None
            return json.load(connection.getresponse())

    def place(self, name):
        """Send an order over HTTP. True shows that the replica is a member, and has caught up."""
        side = ("buy", "sell")[len(self.placed) % 2]
        response = self.request(name, f"/orders?side={side}&price=725&quantity=9", "POST")
        if response is not None and "id" not in response:
            self.in_doubt.add(response["detail"].split()[1])
        elif response is not None:
            self.placed.add(response["id"])
            return True
        return False

    def printed(self, client, word):
        return re.findall(rf"^{word} (\S+)\n", (self.folder / f"{client}.out").read_text(), re.M)

    def wait_working(self, *names):
        """Wait until each of these processes has had a new command applied."""
        clients = {name: set(self.printed(name, "writing")) for name in names if name in CLIENTS}

        def works(name):
            self.check_alive()
            if name in clients:
                return set(self.printed(name, "stored")) - clients[name]
            return self.place(name)

        for name in names:
            until(lambda name=name: works(name), f"{name} does not work; see {self.folder}")

    def view(self):
        """Return the names in the newest view, and that of the relay's host."""
        logs = "".join((self.folder / f"{name}.err").read_text() for name in VOTERS)
        views = re.findall(r"view (\d+) of group 'book': (.*); relay at (\w+)", logs)
        _, names, host = max(views, key=lambda each: int(each[0]))
        return names.split(", "), host

    def pause_s(self, replicas, since):
        """The longest time without a command at any of these replicas, once it has ended."""
        self.wait_working(*replicas)
        pauses = [each for name in replicas for each in self.request(name, "/pauses")]
        return max([0.1, *(end - max(start, since) for start, end in pauses)])

    def replay(self, last):
        """Return the commands in the log up to this id, and the book that they give."""
        example = runpy.run_path(EXAMPLE / "book.py")
        book, ids = example["Book"](), []
        trace = Trace(run="service", path=self.folder / "trace")
        with (
            self.server.entered(),
            Participant("replay", address=self.address, insecure=True, trace=trace) as member,
        ):
            reader = member.reader(example["COMMANDS"], start="earliest")
            while last not in ids[-1:]:
                command = reader.read(DEADLINE_S).data
                ids.append(command.id)
                book.apply(command)
        return ids, msgspec.to_builtins(book)

    def finish(self):
        """Stop everything, and check the books, the log and the trace. Return the counts."""
        self.wait_working(*self.running)
        self.stop(*CLIENTS)
        self.wait_working(*self.replicas)
        earlier = set(self.placed)
        self.wait_working(VOTERS[0])
        (last,) = self.placed - earlier
        ids, replayed = self.replay(last)
        for name in self.replicas:
            until(lambda at=name: self.request(at, "/snapshot")["book"]["commands"] >= len(ids))
            assert self.request(name, "/snapshot")["book"] == replayed, name
        stored = self.placed.union(*(self.printed(each, "stored") for each in CLIENTS))
        written = stored.union(self.in_doubt, *(self.printed(each, "writing") for each in CLIENTS))
        with self.server.entered():
            records = consume(self.address, "book.commands")
        assert len(set(ids)) == len(ids) == len(records)
        assert stored - set(ids) == set() == set(ids) - written
        assert replayed["traded"] > 0
        for name in sorted(self.replicas, reverse=True):
            self.stop(name)
        report, violations = audit(open_source(self.folder / "trace"))
        (run,) = (each for each in report.runs if each.run_id == "service/book")
        found = [each for each in violations.to_pylist() if each["run_id"] == run.run_id]
        assert run.verdict.value == "VALID", (run.incomplete, found[:5])
        return {
            "written": len(written),
            "confirmed": len(stored),
            "applied": len(ids),
            "audit": run.verdict.value,
        }


@contextlib.contextmanager
def running_service(folder, rate):
    """Yield the service at full width. `rate` is that of all clients, in commands per second."""
    with network(7) as hosts:
        service = Service(folder, hosts, rate)
        service.start_server()
        for names in (VOTERS, CLIENTS):
            for name in names:
                service.start(name)
            service.wait_working(*names)
        service.start_from_snapshot(LATE, VOTERS[0])
        service.wait_working(LATE)
        yield service
        service.up.communicate(timeout=DEADLINE_S)
