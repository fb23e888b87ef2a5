"""The listener between brokers, without a broker behind it."""

from orderwire.broker.cluster.frames import ReplicationCodec
from orderwire.broker.cluster.links import ClusterLinks
from orderwire.broker.replication.view import BrokerId
from orderwire.net.tls import Credentials


async def quiet_links(tls: Credentials | None = None) -> ClusterLinks:
    """Listen on a free port, as broker 0; nothing that comes is told to anybody."""
    links = ClusterLinks(
        BrokerId(0),
        lambda: "cluster",
        "first",
        ReplicationCodec({}),
        tls=tls,
        connected=lambda broker: None,
        disconnected=lambda broker: None,
        process_ended=lambda broker: None,
        received=lambda *what: None,
        requested=lambda *what: None,
        settled=lambda: None,
        status=lambda: b"",
    )
    await links.listen("127.0.0.1", 0)
    return links
