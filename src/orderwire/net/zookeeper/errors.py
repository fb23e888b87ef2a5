"""The errors of ZooKeeper requests."""

from orderwire.base import OrderwireError
from orderwire.base.znodes import Operation, ZkFailure


class ZookeeperUnavailable(ConnectionError):
    """No server responded in time. The request may still have been applied."""


class SessionExpired(ZookeeperUnavailable):
    """The session has ended, and its ephemeral znodes with it; a new one begins by itself."""


class ZookeeperRefused(OrderwireError):
    """The request was refused: no permission, too large, or a read-only server."""


class RequestTooLarge(ZookeeperRefused):
    """The request exceeds jute.maxbuffer and was not sent."""


class ZnodeFailure(OrderwireError):
    """The state of the znodes does not allow the operation."""

    failure: ZkFailure


class NoZnode(ZnodeFailure):
    """There is no znode of that name."""

    failure = ZkFailure.NO_ZNODE


class ZnodeExists(ZnodeFailure):
    """There is a znode of that name already."""

    failure = ZkFailure.ZNODE_EXISTS


class BadVersion(ZnodeFailure):
    """The znode's version differs from the expected one."""

    failure = ZkFailure.BAD_VERSION


class ZnodeNotEmpty(ZnodeFailure):
    """A znode with children cannot be deleted."""

    failure = ZkFailure.NOT_EMPTY


class NoChildrenHere(ZnodeFailure):
    """An ephemeral znode cannot have children."""

    failure = ZkFailure.NO_CHILDREN


class MultiRefused(OrderwireError):
    """A transaction was rolled back, because `operation` at `index` failed."""

    def __init__(self, index: int, operation: Operation, failure: ZkFailure) -> None:
        super().__init__(f"{type(operation).__name__} {operation.path}: {failure.value}")
        self.index = index
        self.operation = operation
        self.failure = failure
