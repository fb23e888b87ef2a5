"""A model of ZooKeeper: versions, sessions, sequential znodes, one-shot watches, transactions.

It responds to the commands of `orderwire.broker.coordination` as a real server does, which a
contract test checks. A watch fires once, however many changes occur before it is set again, and
does not describe the change. Notifications are therefore coalesced. [S004:G14]
"""

from collections import defaultdict
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from orderwire.base.znodes import (
    ANY_VERSION,
    CheckVersion,
    Command,
    Create,
    Delete,
    Exists,
    Get,
    ListChildren,
    Made,
    Multi,
    MultiFailure,
    Operation,
    Set,
    ZkFailure,
    Znode,
)

_NUMBER_DIGITS = 10

Answer: TypeAlias = Made | ZkFailure | MultiFailure | Znode | bool | tuple[Made, ...]


class WatchHint(msgspec.Struct, frozen=True, order=True):
    """A watch notification. The session must read the znode to learn what changed."""

    path: str
    children: bool
    """True for a child watch, False for an existence or data watch."""


class _Node(msgspec.Struct):
    data: bytes
    owner: int
    created_zxid: int
    modified_zxid: int
    version: int = 0
    made: int = 0
    """The number of children ever created, which is the next sequence number."""
    children: dict[str, None] = msgspec.field(default_factory=dict)


class ZookeeperTree:
    """The znodes, the sessions and their pending notifications."""

    def __init__(self) -> None:
        self._nodes: dict[str, _Node] = {"/": _Node(b"", 0, 0, 0)}
        self._sessions = 0
        self._zxid = 0
        self._hints: dict[int, list[WatchHint]] = {}
        """Each live session's pending notifications, in the order of the changes."""
        self._watches: defaultdict[WatchHint, dict[int, None]] = defaultdict(dict)

    def begin_session(self) -> int:
        """Return the number of a new session."""
        self._sessions += 1
        self._hints[self._sessions] = []
        return self._sessions

    def lives(self, session: int) -> bool:
        """Whether the session has not ended."""
        return session in self._hints

    def end_session(self, session: int) -> None:
        """Close or expire a session, deleting its ephemeral znodes atomically."""
        if self._hints.pop(session, None) is None:
            return
        for watching in self._watches.values():
            watching.pop(session, None)
        self._zxid += 1
        changed: list[WatchHint] = []
        for path in sorted(self._nodes):
            if self._nodes[path].owner == session:
                self._drop(path, changed, [])
        self._trigger_watches(changed)

    def hints(self, session: int) -> list[WatchHint]:
        """Return and clear a session's pending notifications."""
        told, self._hints[session] = self._hints[session], []
        return told

    def ask(self, session: int, command: Command) -> Answer:
        """Execute a command for a live session."""
        assert session in self._hints, f"session {session} has ended"
        match command:
            case Get(path, watch):
                return self._get(session, path, watch)
            case Exists(path, watch):
                if watch:
                    self._watches[WatchHint(path, False)][session] = None
                return path in self._nodes
            case ListChildren(path, watch):
                node = self._nodes.get(path)
                if node is None:
                    return ZkFailure.NO_ZNODE
                if watch:
                    self._watches[WatchHint(path, True)][session] = None
                return tuple(sorted(node.children))
            case Multi(operations):
                return self._all_or_none(session, operations)
        done = self._all_or_none(session, (command,))
        return done.failure if isinstance(done, MultiFailure) else done[0]

    def _get(self, session: int, path: str, watch: bool) -> Znode | ZkFailure:
        node = self._nodes.get(path)
        if node is None:
            return ZkFailure.NO_ZNODE
        if watch:
            self._watches[WatchHint(path, False)][session] = None
        return Znode(node.data, node.version, node.created_zxid, 0, node.owner, node.modified_zxid)

    # -- changes ----------------------------------------------------------------------------

    def _all_or_none(
        self, session: int, operations: tuple[Operation, ...]
    ) -> MultiFailure | tuple[Made, ...]:
        self._zxid += 1
        undo: list[Callable[[], object]] = []
        changed: list[WatchHint] = []
        made: list[Made] = []
        for index, operation in enumerate(operations):
            done = self._do(session, operation, changed, undo)
            if isinstance(done, ZkFailure):
                for step in reversed(undo):
                    step()
                return MultiFailure(index, done)
            made.append(done)
        self._trigger_watches(changed)
        return tuple(made)

    def _do(
        self,
        session: int,
        operation: Operation,
        changed: list[WatchHint],
        undo: list[Callable[[], object]],
    ) -> Made | ZkFailure:
        if isinstance(operation, Create):
            return self._create(session, operation, changed, undo)
        node = self._nodes.get(operation.path)
        if node is None:
            return ZkFailure.NO_ZNODE
        if operation.version not in (ANY_VERSION, node.version):
            return ZkFailure.BAD_VERSION
        match operation:
            case Set(path, data):
                before = (node.data, node.version, node.modified_zxid)
                undo.append(lambda: self._put_back(node, *before))
                node.data, node.version = data, node.version + 1
                node.modified_zxid = self._zxid
                changed.append(WatchHint(path, False))
                return node.version
            case Delete(path):
                if node.children:
                    return ZkFailure.NOT_EMPTY
                self._drop(path, changed, undo)
            case CheckVersion():
                pass
        return None

    def _create(
        self,
        session: int,
        wish: Create,
        changed: list[WatchHint],
        undo: list[Callable[[], object]],
    ) -> str | ZkFailure:
        above, _, name = wish.path.rpartition("/")
        parent = self._nodes.get(above or "/")
        if parent is None:
            return ZkFailure.NO_ZNODE
        if wish.sequence:
            name += f"{parent.made:0{_NUMBER_DIGITS}}"
        path = f"{above}/{name}"
        if path in self._nodes:
            return ZkFailure.ZNODE_EXISTS
        if parent.owner:
            return ZkFailure.NO_CHILDREN
        owner = session if wish.ephemeral else 0
        self._nodes[path] = _Node(wish.data, owner, self._zxid, self._zxid)
        parent.children[name] = None
        parent.made += 1

        def forget() -> None:
            del self._nodes[path]
            del parent.children[name]
            parent.made -= 1

        undo.append(forget)
        changed += [WatchHint(path, False), WatchHint(above or "/", True)]
        return path

    def _drop(self, path: str, changed: list[WatchHint], undo: list[Callable[[], object]]) -> None:
        above, _, name = path.rpartition("/")
        parent = self._nodes[above or "/"]
        node = self._nodes.pop(path)
        del parent.children[name]

        def restore() -> None:
            self._nodes[path] = node
            parent.children[name] = None

        undo.append(restore)
        changed += [WatchHint(path, False), WatchHint(path, True), WatchHint(above or "/", True)]

    @staticmethod
    def _put_back(node: _Node, data: bytes, version: int, modified_zxid: int) -> None:
        node.data, node.version, node.modified_zxid = data, version, modified_zxid

    def _trigger_watches(self, changed: list[WatchHint]) -> None:
        for hint in changed:
            for session in self._watches.pop(hint, {}):
                self._hints[session].append(hint)
