"""A kazoo client over the model of ZooKeeper's tree, with session expiry."""

import asyncio
from collections import defaultdict, deque
from types import SimpleNamespace

from cluster_simulator.machines import PROCESS
from kazoo import exceptions
from kazoo.protocol.states import KazooState

from orderwire.base import znodes as commands
from orderwire.base.znodes import MultiFailure, ZkFailure
from orderwire_lab.sim.replication.zookeeper_tree import WatchHint, ZookeeperTree

HOST = "zookeeper"
_ERRORS = {
    ZkFailure.NO_ZNODE: exceptions.NoNodeError,
    ZkFailure.ZNODE_EXISTS: exceptions.NodeExistsError,
    ZkFailure.BAD_VERSION: exceptions.BadVersionError,
    ZkFailure.NOT_EMPTY: exceptions.NotEmptyError,
    ZkFailure.NO_CHILDREN: exceptions.NoChildrenForEphemeralsError,
}


class Zookeeper:
    def __init__(self, loop):
        self.loop = loop
        self.tree = ZookeeperTree()
        self.clients = {}
        """By session."""

    async def expire_sessions(self):
        while True:
            await asyncio.sleep(0.1)
            for session, client in list(self.clients.items()):
                process = client.process
                stopped = frozenset([HOST]) in self.loop.down  # a restart renews every session
                if stopped or (process.alive and process.frozen is None and client.connected()):
                    client.last_seen = self.loop.time()
                elif self.loop.time() - client.last_seen > client.timeout:
                    self.end(session)

    def end(self, session):
        self.tree.end_session(session)
        self.notify()
        self.clients.pop(session, None)

    def notify(self):
        for session, client in self.clients.items():
            if not self.tree.lives(session) or client.take_events():
                client.due.set()


class _Request:
    def __init__(self, command, watch=None):
        self.command, self.watch = command, watch
        self.value = self.exception = None
        self.callback = lambda _: None

    def rawlink(self, callback):
        self.callback = callback

    def successful(self):
        return self.exception is None


class Kazoo:
    """Responses and watch events keep the server's order."""

    def __init__(self, server, *, timeout, client_id, **_):
        self.server, self.timeout, self.client_id = server, timeout, client_id
        self.process, self.last_seen = PROCESS.get(), server.loop.time()
        self.due = asyncio.Event()
        self._requests = deque()
        self._responses = deque()
        self._watches = defaultdict(dict)

    def connected(self):
        return self.server.loop.reaches(self.process.host, HOST)

    def add_listener(self, listener):
        self._listener = listener

    def start_async(self):
        self._task = asyncio.create_task(self._run())

    def stop(self):
        self._task.cancel()
        if self.client_id is not None and self.connected():
            self.server.end(self.client_id[0])

    def close(self):
        pass

    def take_events(self):
        hints = self.server.tree.hints(self.client_id[0])
        self._responses += ((each, None) for at in hints for each in self._watches.pop(at, ()))
        return bool(hints)

    async def _travel(self):
        await asyncio.sleep(self.server.loop.latency())
        began, suspended = self.server.loop.time(), False
        while not self.connected():
            await asyncio.sleep(0.05)
            if self.client_id and not suspended and self.server.loop.time() > began + self.timeout:
                suspended = True
                self._listener(KazooState.SUSPENDED)
        if suspended and self.server.tree.lives(self.client_id[0]):
            self._listener(KazooState.CONNECTED)

    async def _run(self):
        server = self.server
        while True:
            await self._travel()
            if self.client_id is None or not server.tree.lives(self.client_id[0]):
                self.client_id = server.tree.begin_session(), b"password"
            session, self.last_seen = self.client_id[0], server.loop.time()
            server.clients[session] = self
            self._listener(KazooState.CONNECTED)
            while True:
                while self._requests and server.tree.lives(session):
                    self._execute(session, self._requests.popleft())
                await self._travel()
                if not server.tree.lives(session):
                    break
                while self._responses:
                    callback, argument = self._responses.popleft()
                    callback(argument)
                if not self._requests:
                    self.due.clear()
                    await self.due.wait()
                await self._travel()
            self._expired()

    def _expired(self):
        self.client_id = None
        self._listener(KazooState.LOST)
        self._responses += ((each.callback, each) for each in self._requests)
        self._responses += ((each, None) for at in self._watches.values() for each in at)
        for callback, request in self._responses:
            if request is not None:
                request.exception = exceptions.SessionExpiredError()
            callback(request)
        for each in (self._requests, self._responses, self._watches):
            each.clear()

    def _execute(self, session, request):
        command = request.command
        answer = self.server.tree.ask(session, command)
        self.server.notify()
        self._responses.append((request.callback, request))
        if isinstance(answer, ZkFailure):
            request.exception = _ERRORS[answer]()
            return
        request.value = _as_kazoo(command, answer)
        if request.watch is not None:
            hint = WatchHint(command.path, isinstance(command, commands.ListChildren))
            self._watches[hint][request.watch] = None

    def _submit(self, command, watch=None):
        self._requests.append(_Request(command, watch))
        self.due.set()
        return self._requests[-1]

    def create_async(self, path, data, **flags):
        return self._submit(commands.Create(path, data, **flags))

    def set_async(self, *arguments):
        return self._submit(commands.Set(*arguments))

    def delete_async(self, *arguments):
        return self._submit(commands.Delete(*arguments))

    def get_async(self, path, watch):
        return self._submit(commands.Get(path, watch is not None), watch)

    def exists_async(self, path, watch=None):
        return self._submit(commands.Exists(path, watch is not None), watch)

    sync_async = exists_async

    def get_children_async(self, path, watch):
        return self._submit(commands.ListChildren(path, watch is not None), watch)

    def transaction(self):
        operations = []

        def adding(kind):
            return lambda *arguments, **flags: operations.append(kind(*arguments, **flags))

        return SimpleNamespace(
            create=adding(commands.Create),
            set_data=adding(commands.Set),
            delete=adding(commands.Delete),
            check=adding(commands.CheckVersion),
            commit_async=lambda: self._submit(commands.Multi(tuple(operations))),
        )


def _as_kazoo(command, answer):
    match command:
        case commands.Multi(operations) if isinstance(answer, MultiFailure):
            results = [exceptions.RolledBackError() for _ in operations]
            results[answer.index] = _ERRORS[answer.failure]()
            return results
        case commands.Multi(operations):
            return list(map(_as_kazoo, operations, answer))
        case commands.Get():
            stat = SimpleNamespace(
                version=answer.version,
                czxid=answer.created_zxid,
                mzxid=answer.modified_zxid,
                ctime=0,
                ephemeralOwner=answer.owner,
            )
            return answer.data, stat
        case commands.Set():
            return SimpleNamespace(version=answer)
        case commands.Exists():
            return answer or None
        case commands.ListChildren():
            return list(answer)
    return True if answer is None else answer
