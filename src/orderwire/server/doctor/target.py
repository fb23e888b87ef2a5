"""What the checks need to know about the participant that the user wants to run."""

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from orderwire.participant import Participant


@dataclass(frozen=True, match_args=False)  # makes the attributes read-only for the type checker
class DoctorTarget(Protocol):
    """The connection options of `orderwire sub`, in a `msgspec.Struct` that checks may copy."""

    me: str
    members: tuple[str, ...]
    address: str | None
    bootstrap: str | None
    seeds: tuple[str, ...]
    zookeeper: str | None
    mdns: bool
    tls_cert: Path | None
    tls_key: Path | None
    tls_ca: Path | None

    def participant(self) -> Participant:
        """Return a participant with these options, not yet open."""
