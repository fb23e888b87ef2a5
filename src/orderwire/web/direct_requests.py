"""Kafka requests that bypass librdkafka.

It does not offer DescribeLogDirs, and its admin client crashes the process if an OffsetFetch fails
with NOT_COORDINATOR (https://github.com/confluentinc/librdkafka/issues/5040).
"""

import hashlib
import hmac
import secrets
import socket
import ssl
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from struct import pack
from typing import Any, BinaryIO, NamedTuple

from orderwire._moved import keep_released_names
from orderwire.broker.error_codes import ErrorCode
from orderwire.broker.wire.apis import API_BY_KEY, ApiKey
from orderwire.broker.wire.generated.describe_log_dirs import DescribeLogDirsRequest
from orderwire.broker.wire.generated.offset_fetch import OffsetFetchRequest
from orderwire.broker.wire.generated.sasl_authenticate import SaslAuthenticateRequest
from orderwire.broker.wire.generated.sasl_handshake import SaslHandshakeRequest
from orderwire.web.polling import UnavailableError

TIMEOUT_S = 2.0
RESPONSE_BYTES_MAX = 64 << 20
ITERATIONS_MIN, ITERATIONS_MAX = 4_096, 16_384
"""Kafka's limits for SCRAM."""
_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
_IN_FLIGHT = 50


class UnsupportedMechanismError(UnavailableError):
    """Only librdkafka can log in with this SASL mechanism."""


class LoginRefusedError(UnavailableError):
    """The broker does not know this user with this password."""


class Commit(NamedTuple):
    """A group's position in one partition."""

    offset: int
    metadata: str | None


class _Connection:
    def __init__(self, connected: socket.socket, stream: BinaryIO) -> None:
        self._socket = connected
        self._stream = stream

    def pipeline(self, key: ApiKey, version: int, bodies: Sequence[Any]) -> Iterator[Any]:
        """Yield the responses. The version must have no tagged fields."""
        api, header = API_BY_KEY[key], pack(">hhih", key, version, 0, -1)
        for first in range(0, len(bodies), _IN_FLIGHT):
            some = bodies[first : first + _IN_FLIGHT]
            frames = [header + api.encode_request(body, version) for body in some]
            self._socket.sendall(b"".join(pack(">i", len(frame)) + frame for frame in frames))
            for _ in frames:
                size = min(int.from_bytes(self._stream.read(4)), RESPONSE_BYTES_MAX)
                if not (data := self._stream.read(size)):
                    raise ConnectionResetError("the broker closed the connection")
                yield api.decode_response(memoryview(data), 4, version)[0]

    def request(self, key: ApiKey, body: Any) -> Any:
        (response,) = self.pipeline(key, 1, [body])
        if response.error_code == ErrorCode.SASL_AUTHENTICATION_FAILED:
            raise LoginRefusedError("the broker has refused the login")
        if response.error_code:
            raise UnavailableError(f"{key.name} failed with error code {response.error_code}")
        return response

    def log_in(self, mechanism: str, user: str, password: str) -> None:
        if mechanism not in _MECHANISMS:
            raise UnsupportedMechanismError(f"they cannot be requested with SASL {mechanism}")
        self.request(ApiKey.SASL_HANDSHAKE, SaslHandshakeRequest(mechanism))
        if mechanism == "PLAIN":
            self._step(f"\0{user}\0{password}")
            return
        digest, nonce = f"sha{mechanism[-3:]}", secrets.token_hex(16)
        first = f"n={user.replace('=', '=3D').replace(',', '=2C')},r={nonce}"
        challenge = self._step(f"n,,{first}")
        fields = {part[:1]: part[2:] for part in challenge.split(",")}
        iterations = int(fields.get("i", 0))
        if not (
            fields.get("r", "").startswith(nonce) and ITERATIONS_MIN <= iterations <= ITERATIONS_MAX
        ):
            raise UnavailableError("the broker's SCRAM challenge is invalid")
        salt = b64decode(fields.get("s", ""))
        salted = hashlib.pbkdf2_hmac(digest, password.encode(), salt, iterations)
        key, final = hmac.digest(salted, b"Client Key", digest), f"c=biws,r={fields['r']}"
        signed = f"{first},{challenge},{final}".encode()
        signature = hmac.digest(hashlib.new(digest, key).digest(), signed, digest)
        proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
        expected = hmac.digest(hmac.digest(salted, b"Server Key", digest), signed, digest)
        if (
            self._step(f"{final},p={b64encode(proof).decode()}")
            != f"v={b64encode(expected).decode()}"
        ):
            raise UnavailableError("the broker's SCRAM signature is invalid")

    def _step(self, text: str) -> str:
        response = self.request(ApiKey.SASL_AUTHENTICATE, SaslAuthenticateRequest(text.encode()))
        return bytes(response.auth_bytes).decode()


def _tls(settings: Mapping[str, Any]) -> ssl.SSLContext:
    context = ssl.create_default_context(
        cafile=settings.get("ssl.ca.location"), cadata=settings.get("ssl.ca.pem")
    )
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as librdkafka
    context.check_hostname = settings.get("ssl.endpoint.identification.algorithm") != "none"
    if certificate := settings.get("ssl.certificate.location"):
        key, password = settings.get("ssl.key.location"), settings.get("ssl.key.password", "")
        context.load_cert_chain(certificate, key, password)
    return context


@contextmanager
def _connect(settings: Mapping[str, Any], host: str, port: int) -> Iterator[_Connection]:
    protocol = settings.get("security.protocol", "").lower()
    with ExitStack() as stack:
        connected = stack.enter_context(socket.create_connection((host, port), TIMEOUT_S))
        if protocol.endswith("ssl"):
            secured = _tls(settings).wrap_socket(connected, server_hostname=host)
            connected = stack.enter_context(secured)
        connection = _Connection(connected, stack.enter_context(connected.makefile("rb")))
        if protocol.startswith("sasl"):
            mechanism = settings.get("sasl.mechanism") or settings.get("sasl.mechanisms", "GSSAPI")
            login = settings.get("sasl.username", ""), settings.get("sasl.password", "")
            connection.log_in(mechanism, *login)
        yield connection


def log_in(settings: Mapping[str, Any], host: str, port: int) -> None:
    """Only connect and log in. Raises LoginRefusedError, and otherwise as `log_sizes`."""
    with _connect(settings, host, port):
        pass


def commits(
    settings: Mapping[str, Any], host: str, port: int, groups: Sequence[str]
) -> dict[str, dict[tuple[str, int], Commit]]:
    """Return the offsets of the groups that this broker serves. Raises as `log_sizes`."""
    with _connect(settings, host, port) as connection:
        requests = [OffsetFetchRequest(group, None) for group in groups]
        responses = connection.pipeline(ApiKey.OFFSET_FETCH, 2, requests)
        return {
            group: {
                (topic.name, each.partition_index): Commit(each.committed_offset, each.metadata)
                for topic in response.topics
                for each in topic.partitions
            }
            for group, response in zip(groups, responses, strict=True)
            if not response.error_code
        }


def log_sizes(settings: Mapping[str, Any], host: str, port: int) -> dict[tuple[str, int], int]:
    """Return the bytes of each replica on one broker, given librdkafka's properties.

    Blocks. Raises OrderwireError, OSError, ValueError.
    """
    with _connect(settings, host, port) as connection:
        response = connection.request(ApiKey.DESCRIBE_LOG_DIRS, DescribeLogDirsRequest(None))
    if not response.results:
        raise UnavailableError("the user lacks the Describe permission on the cluster")
    return {
        (topic.name, each.partition_index): each.partition_size
        for directory in response.results
        for topic in directory.topics
        for each in topic.partitions
        if not each.is_future_key
    }


keep_released_names(__name__)
