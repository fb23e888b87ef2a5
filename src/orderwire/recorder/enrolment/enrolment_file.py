"""The file that carries a robot's login from `fleet enrol --server` to `init robot`."""

import json
import ssl
from pathlib import Path
from typing import TypeVar

import msgspec

from orderwire.base import LocalProtocolError, parsed
from orderwire.base.names import is_name
from orderwire.base.text import decode_text
from orderwire.net.addresses import split_address
from orderwire.records.enrolled import samples_topic

VERSION = 1
BYTES_MAX = 1 << 20
_REMEDY = "copy the file that `orderwire fleet enrol PREFIX FILE --server DIR` writes"
_Struct = TypeVar("_Struct")


class _Versioned(msgspec.Struct, frozen=True):
    enrolment: int


class Enrolment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that a robot needs to reach the log, with TLS and SCRAM-SHA-256."""

    enrolment: int = VERSION
    """The format's version."""
    source: str
    """The robot's prefix."""
    brokers: str
    kafka_topic: str
    user: str
    password: str
    ca: str
    """The certificate of the server's authority, as PEM."""

    def text(self) -> str:
        """Return the file's content."""
        return json.dumps(msgspec.structs.asdict(self), indent=2) + "\n"


def read_enrolment(path: Path) -> Enrolment:
    """Read and check a file. Raises LocalProtocolError, whose text never has the password."""
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise LocalProtocolError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > BYTES_MAX:
        raise LocalProtocolError(f"{path} exceeds the limit of {BYTES_MAX} bytes; {_REMEDY}")
    text = decode_text(data, str(path), LocalProtocolError)
    try:
        version = _parsed(text, _Versioned).enrolment
        if version == VERSION:
            return _checked(_parsed(text, Enrolment))
    except LocalProtocolError as error:
        raise LocalProtocolError(f"{path} is not a valid enrolment: {error}; {_REMEDY}") from None
    raise LocalProtocolError(
        f"{path} has version {version}, but this release reads version {VERSION}; install the "
        "server's release of Orderwire here"
    )


def _parsed(text: str, kind: type[_Struct]) -> _Struct:
    return parsed(msgspec.json.Decoder(kind).decode, text, "unexpected content", LocalProtocolError)


def _checked(found: Enrolment) -> Enrolment:
    for key in "brokers", "user", "password":
        value = getattr(found, key)
        if not value or not value.isprintable() or value != value.strip():
            raise LocalProtocolError(f"its {key} is empty, or has spaces or control characters")
    for address in found.brokers.split(","):
        split_address(address)
    if not is_name(found.source) or found.kafka_topic != samples_topic(found.source):
        raise LocalProtocolError(
            f"the source {found.source!r} does not fit the Kafka topic {found.kafka_topic!r}"
        )
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=found.ca)
    except (ssl.SSLError, TypeError, ValueError):
        raise LocalProtocolError("its ca is not a certificate in PEM format") from None
    return found
