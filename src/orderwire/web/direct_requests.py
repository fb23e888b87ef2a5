"""Partition sizes from DescribeLogDirs, a request that librdkafka does not offer."""

import hashlib
import hmac
import secrets
import socket
import ssl
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import ExitStack
from struct import pack
from typing import Any

from orderwire.broker.wire.apis import API_BY_KEY, ApiKey
from orderwire.broker.wire.generated.describe_log_dirs import DescribeLogDirsRequest
from orderwire.broker.wire.generated.sasl_authenticate import SaslAuthenticateRequest
from orderwire.broker.wire.generated.sasl_handshake import SaslHandshakeRequest
from orderwire.web.polling import UnavailableError

TIMEOUT_S = 2.0
RESPONSE_BYTES_MAX = 64 << 20
ITERATIONS_MIN, ITERATIONS_MAX = 4_096, 16_384
"""Kafka's limits for SCRAM."""
_VERSION = 1
"""Of all three requests. It has no tagged fields."""


class _Connection:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    def request(self, key: ApiKey, body: Any) -> Any:
        api = API_BY_KEY[key]
        frame = pack(">hhih", key, _VERSION, 0, -1) + api.encode_request(body, _VERSION)
        self._socket.sendall(pack(">i", len(frame)) + frame)
        with self._socket.makefile("rb") as stream:
            data = stream.read(min(int.from_bytes(stream.read(4)), RESPONSE_BYTES_MAX))
        if not data:
            raise ConnectionResetError("the broker closed the connection")
        response: Any = api.decode_response(memoryview(data), 4, _VERSION)[0]
        if response.error_code:
            raise UnavailableError(f"{key.name} failed with error code {response.error_code}")
        return response

    def log_in(self, mechanism: str, user: str, password: str) -> None:
        if mechanism not in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
            raise UnavailableError(f"they cannot be requested with SASL {mechanism}")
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


def log_sizes(settings: Mapping[str, Any], host: str, port: int) -> dict[tuple[str, int], int]:
    """Return the bytes of each replica on one broker, given librdkafka's properties.

    Blocks. Raises OrderwireError, OSError, ValueError.
    """
    protocol = settings.get("security.protocol", "").lower()
    with ExitStack() as stack:
        connected = stack.enter_context(socket.create_connection((host, port), TIMEOUT_S))
        if protocol.endswith("ssl"):
            secured = _tls(settings).wrap_socket(connected, server_hostname=host)
            connected = stack.enter_context(secured)
        connection = _Connection(connected)
        if protocol.startswith("sasl"):
            mechanism = settings.get("sasl.mechanism") or settings.get("sasl.mechanisms", "GSSAPI")
            login = settings.get("sasl.username", ""), settings.get("sasl.password", "")
            connection.log_in(mechanism, *login)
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
