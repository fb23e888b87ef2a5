"""The brokers of a cluster on one machine, as services: for `up`, `cluster up` and the demo."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from orderwire.broker.cluster.status import ask_status
from orderwire.net.addresses import join_address, split_address
from orderwire.net.deployment import LOOPBACK
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.server import HEAP_MIB
from orderwire.server.service import ChildError, Supervised, hold_port, start_together

_MEET_S = 60.0
_POLL_S = 0.05


class LocalCluster(NamedTuple):
    """Brokers 0 … n − 1, which keep their addresses over restarts."""

    brokers: list[Supervised]
    bootstrap: str
    zookeeper: str


async def start_cluster(
    folder: Path,
    replicas: int,
    options: Sequence[str],
    stack: AsyncExitStack,
    *,
    listen: Sequence[str] = (),
    zookeeper: str | None = None,
    zookeeper_heap_mib: int = HEAP_MIB,
) -> LocalCluster:
    """Start brokers, and a ZooKeeper server unless one is given. Closing `stack` stops them.

    `options` go to every `orderwire broker`. `listen` has an address for each, by default with a
    free port. Raises ChildError or another OSError, and LocalProtocolError.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if zookeeper is None:
        port = hold_port(LOOPBACK, 0, stack)
        own = f"--data={folder / 'zookeeper'}", f"--port={port}", f"--heap-mib={zookeeper_heap_mib}"
        await start_together([Supervised("zookeeper", ["zookeeper", *own], folder)], stack)
        zookeeper = join_address(LOOPBACK, port)
    brokers = []
    for index, address in enumerate(listen or [f"{LOOPBACK}:0"] * replicas):
        host, port = split_address(address)
        arguments = [
            "broker",
            f"--data={folder / f'broker-{index}'}",
            f"--node-id={index}",
            f"--listen={join_address(host, port or hold_port(host, 0, stack))}",
            f"--zookeeper={zookeeper}",
        ]
        brokers.append(Supervised(f"broker-{index}", [*arguments, *options], folder))
    existing = [index for index in range(replicas) if any(folder.glob(f"broker-{index}/topics/*"))]
    await start_brokers(brokers, existing, internal_tls(options), stack)
    return LocalCluster(brokers, ",".join(each.listening["listen"] for each in brokers), zookeeper)


async def start_brokers(
    brokers: Sequence[Supervised],
    existing: Collection[int],
    tls: Credentials | None,
    stack: AsyncExitStack,
) -> None:
    """Start brokers 0 … n − 1, and wait until they are connected. Raises OSError.

    Those with `existing` data start first: if ZooKeeper has lost its data, an empty broker must not
    found a new cluster in it.
    """
    first = [brokers[index] for index in existing]
    await start_together(first, stack)
    await start_together([each for each in brokers if each not in first], stack)
    if missing := await await_peers(brokers, [tls] * len(brokers)):
        index, seen = missing
        raise ChildError(f"broker {index} discovered only {seen}; see {brokers[index].log}")


def internal_tls(options: Sequence[str]) -> Credentials | None:
    """Return the credentials of the internal listener that a broker's options name, if any."""
    given = dict(option.partition("=")[::2] for option in options)
    cert, key, ca = (given.get(f"--internal-{name}") for name in ("cert", "key", "ca"))
    if not (cert and key and ca):
        return None
    return Credentials.load(cert=Path(cert), key=Path(key), ca=Path(ca))


class _Broker(Protocol):
    @property
    def internal(self) -> str: ...


async def await_peers(
    brokers: Sequence[_Broker],
    tls: Sequence[Credentials | None],
    *,
    seconds: float = _MEET_S,
    suffice: Callable[[set[int]], bool] | None = None,
) -> tuple[int, object] | None:
    """Wait until brokers 0 … n − 1 are connected to each other, or each one's peers `suffice`.

    Until then, a new topic would not get all its replicas. After `seconds`, return the index of a
    broker that is not ready, and its peers or the error in asking it.
    """
    is_ready = suffice or (lambda peers: {*range(len(brokers))} <= {index, *peers})
    index = 0
    seen: object = []
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while index < len(brokers):
                try:
                    if address := brokers[index].internal:
                        seen = peers = (await ask_status(address, tls[index]))["connected"]
                        if is_ready({*peers}):
                            index = index + 1
                            seen = []
                            continue
                except OSError as error:
                    seen = [str(error)]
                await asyncio.sleep(_POLL_S)
    return (index, seen) if index < len(brokers) else None
