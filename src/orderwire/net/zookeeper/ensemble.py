"""The settings that make a managed ZooKeeper server one of an ensemble. Decision 0149."""

from pathlib import Path

import msgspec

from orderwire.base.files import make_directories, write_atomically

_SYNC_TICKS = 4
"""Followers elect a new leader when theirs has been unresponsive for this many ticks."""
_INIT_TICKS = 40
"""Time for a follower to connect and copy the leader's data."""

JAVA_OPTIONS = (
    # A server without data does not vote until it has copied the leader's; see `mark_as_founder`.
    "-Dzookeeper.db.autocreate=false",
    # Closing a TLS socket to an unreachable host would delay the election.
    "-Dzookeeper.leader.closeSocketAsync=true",
    "-Dzookeeper.learner.closeSocketAsync=true",
)


class EnsembleMember(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A server's place in an ensemble, whose servers admit any certificate of a dedicated CA."""

    servers: tuple[str, ...]
    """HOST:QUORUM_PORT:ELECTION_PORT of each server, in the same order on all of them."""
    index: int
    key_store: str
    """Path of a PEM file with a private key and its certificate."""
    ca: str
    ids: tuple[int, ...] = ()
    """The id of each server; by default 1, 2, …."""

    def configure(self, data: Path) -> dict[str, object]:
        """Write `myid` into the server's directory, and return the lines of its configuration."""
        ids = self.ids or range(1, len(self.servers) + 1)
        write_atomically(data / "myid", b"%d\n" % ids[self.index], sync=False)
        return {
            **{f"server.{number}": each for number, each in zip(ids, self.servers, strict=True)},
            "syncLimit": _SYNC_TICKS,
            "initLimit": _INIT_TICKS,
            "tcpKeepAlive": "true",
            "sslQuorum": "true",
            "ssl.quorum.keyStore.location": self.key_store,
            "ssl.quorum.keyStore.type": "PEM",
            "ssl.quorum.trustStore.location": self.ca,
            "ssl.quorum.trustStore.type": "PEM",
            "ssl.quorum.clientAuth": "need",
            "ssl.quorum.hostnameVerification": "false",
            "ssl.quorum.protocol": "TLSv1.3",
            "ssl.quorum.enabledProtocols": "TLSv1.3",
        }


def mark_as_founder(data: Path) -> None:
    """Let the server in this directory vote without data. ZooKeeper removes the mark on start."""
    make_directories(data)
    write_atomically(data / "initialize", b"", sync=True)
