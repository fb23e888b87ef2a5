"""A blocking connection to a Kafka broker, for the requests that bypass librdkafka.

It takes librdkafka's properties for TLS and SASL.
"""

import hashlib
import hmac
import json
import os
import secrets
import socket
import ssl
import time
from base64 import b64decode, b64encode, urlsafe_b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from http.client import HTTPException
from pathlib import Path
from struct import pack
from typing import Any
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from orderwire.base import OrderwireError
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.api_versions import ApiVersionsRequest
from orderwire.kafka.generated.sasl_authenticate import SaslAuthenticateRequest
from orderwire.kafka.generated.sasl_handshake import SaslHandshakeRequest
from orderwire.net.addresses import split_address

TIMEOUT_S = 2.0
RESPONSE_BYTES_MAX = 64 << 20
ITERATIONS_MIN, ITERATIONS_MAX = 4_096, 16_384
"""Kafka's limits for SCRAM."""
TOKEN_REUSE_S = 30
TOKEN_TIMEOUT_S = 10.0
_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
_DEFAULT_PORT = 9092
_IN_FLIGHT = 50

Settings = Mapping[str, Any]
Address = tuple[str, int]


class KafkaRequestError(OrderwireError):
    """A request has failed. `code` is the broker's error code, if it has sent one."""

    def __init__(self, text: str, code: int | None = None) -> None:
        super().__init__(text)
        self.code = code


class UnsupportedMechanismError(KafkaRequestError):
    """Only librdkafka can log in with these settings."""


class LoginRefusedError(KafkaRequestError):
    """The broker does not know this user with this password."""


def check(code: int, what: str) -> None:
    """Raise KafkaRequestError if a response has an error code."""
    if code:
        name = next((each.name for each in ErrorCode if each == code), f"error code {code}")
        raise KafkaRequestError(f"{what}: {name}", code)


def bootstrap_address(server: str) -> Address:
    """Parse an entry of `bootstrap.servers`."""
    address = server.strip().rpartition("://")[2]
    has_port = ":" in address.rpartition("]")[2]
    return split_address(address if has_port else f"{address}:{_DEFAULT_PORT}")


class KafkaConnection:
    """Every method blocks, and raises OrderwireError, OSError or ValueError."""

    def __init__(
        self, settings: Settings, host: str, port: int, timeout_s: float = TIMEOUT_S
    ) -> None:
        """Connect and log in."""
        protocol = settings.get("security.protocol", "").lower()
        self._served: set[int] = set()
        """The broker's API keys; empty until `serves` has requested them."""
        with ExitStack() as held:
            self._socket = held.enter_context(socket.create_connection((host, port), timeout_s))
            if protocol.endswith("ssl"):
                secured = _tls(settings).wrap_socket(self._socket, server_hostname=host)
                self._socket = held.enter_context(secured)
            self._stream = held.enter_context(self._socket.makefile("rb"))
            if protocol.startswith("sasl"):
                self._log_in(settings)
            self.close = held.pop_all().close

    def pipeline(self, key: ApiKey, version: int, bodies: Sequence[Any]) -> Iterator[Any]:
        """Yield the responses. Read all of them, or close the connection."""
        api = API_BY_KEY[key]
        tags = bytes(api.response_header_version(version))
        header = pack(">hhih", key, version, 0, -1) + tags
        for first in range(0, len(bodies), _IN_FLIGHT):
            some = bodies[first : first + _IN_FLIGHT]
            frames = [header + api.encode_request(body, version) for body in some]
            self._socket.sendall(b"".join(pack(">i", len(frame)) + frame for frame in frames))
            for _ in frames:
                size = min(int.from_bytes(self._stream.read(4)), RESPONSE_BYTES_MAX)
                if not (data := self._stream.read(size)):
                    raise ConnectionResetError("the broker closed the connection")
                yield api.decode_response(memoryview(data), 4 + len(tags), version)[0]

    def request(self, key: ApiKey, version: int, body: Any) -> Any:
        """Return the response, unless it has failed as a whole."""
        (response,) = self.pipeline(key, version, [body])
        if (code := getattr(response, "error_code", 0)) == ErrorCode.SASL_AUTHENTICATION_FAILED:
            raise LoginRefusedError("the broker has refused the login")
        check(code, f"{API_BY_KEY[key].name} failed")
        return response

    def serves(self, key: ApiKey) -> bool:
        """Return whether the broker knows this kind of request."""
        if not self._served:
            response = self.request(ApiKey.API_VERSIONS, 0, ApiVersionsRequest())
            self._served = {each.api_key for each in response.api_keys}
        return key in self._served

    def _log_in(self, settings: Settings) -> None:
        mechanism = settings.get("sasl.mechanism") or settings.get("sasl.mechanisms", "GSSAPI")
        if mechanism not in _MECHANISMS:
            raise UnsupportedMechanismError(f"they cannot be requested with SASL {mechanism}")
        self.request(ApiKey.SASL_HANDSHAKE, 1, SaslHandshakeRequest(mechanism))
        user, password = settings.get("sasl.username", ""), settings.get("sasl.password", "")
        if mechanism == "PLAIN":
            self._step(f"\0{user}\0{password}")
        elif mechanism != "OAUTHBEARER":
            self._scram(f"sha{mechanism[-3:]}", user, password)
        elif refusal := self._step("\x01".join(["n,,", *_bearer(settings), "", ""])):  # RFC 7628
            raise LoginRefusedError(f"the broker has refused the token: {refusal}")

    def _scram(self, digest: str, user: str, password: str) -> None:
        nonce = secrets.token_hex(16)
        first = f"n={user.replace('=', '=3D').replace(',', '=2C')},r={nonce}"
        challenge = self._step(f"n,,{first}")
        fields = {part[:1]: part[2:] for part in challenge.split(",")}
        iterations = int(fields.get("i", 0))
        if not (
            fields.get("r", "").startswith(nonce) and ITERATIONS_MIN <= iterations <= ITERATIONS_MAX
        ):
            raise KafkaRequestError("the broker's SCRAM challenge is invalid")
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
            raise KafkaRequestError("the broker's SCRAM signature is invalid")

    def _step(self, text: str) -> str:
        response = self.request(ApiKey.SASL_AUTHENTICATE, 1, SaslAuthenticateRequest(text.encode()))
        return bytes(response.auth_bytes).decode()


def _bearer(settings: Settings) -> list[str]:
    """Return an OAuth token and its extensions, as the pairs of a login."""

    def given(name: str, default: str = "") -> str:
        return str(settings.get(f"sasl.oauthbearer.{name}", default))

    if callback := settings.get("oauth_cb"):
        token, _expiry, *more = callback(settings.get("sasl.oauthbearer.config"))
        extensions = [f"{name}={value}" for name, value in dict(*more[1:]).items()]
    elif given("method").lower() == "oidc" and given("client.secret"):
        client = f"{given('client.id')}:{given('client.secret')}"
        trusted = settings.get("https.ca.location"), settings.get("https.ca.pem")
        period = int(time.monotonic() // TOKEN_REUSE_S)
        token = _fetch_token(given("token.endpoint.url"), client, given("scope"), trusted, period)
        extensions = [each.strip() for each in given("extensions").split(",") if each]
    elif _flag(settings, "enable.sasl.oauthbearer.unsecure.jwt") is True:
        fields = dict(word.split("=", 1) for word in given("config").split())
        claims = {fields.get("principalClaimName", "sub"): fields.get("principal")}
        parts = {"alg": "none"}, claims | {"exp": time.time() + TOKEN_REUSE_S}
        encoded = (urlsafe_b64encode(json.dumps(each).encode()).decode() for each in parts)
        token = "".join(each.rstrip("=") + "." for each in encoded)
        extensions = []
    else:
        raise UnsupportedMechanismError("with OAuth they need a client secret or oauth_cb")
    return [f"auth=Bearer {token}", *extensions]


@lru_cache(maxsize=1)
def _fetch_token(url: str, client: str, scope: str, trusted: tuple[Any, Any], _period: int) -> str:
    form = {"grant_type": "client_credentials"} | ({"scope": scope} if scope else {})
    request = Request(url, urlencode(form).encode(), {"Accept": "application/json"})
    request.add_unredirected_header("Authorization", f"Basic {b64encode(client.encode()).decode()}")
    try:
        with urlopen(request, timeout=TOKEN_TIMEOUT_S, context=_trusting(*trusted)) as response:
            return str(json.load(response)["access_token"])
    except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
        raise KafkaRequestError(f"{url} has given no OAuth token: {error}") from None


def _flag(settings: Settings, name: str) -> bool | None:
    return str(settings[name]).lower() in ("true", "t", "1") if name in settings else None


def _trusting(location: Any, pem: str | None) -> ssl.SSLContext:
    if location and Path(location).is_dir():
        return ssl.create_default_context(capath=location, cadata=pem)
    return ssl.create_default_context(cafile=None if location == "probe" else location, cadata=pem)


def _tls(settings: Settings) -> ssl.SSLContext:
    context = _trusting(settings.get("ssl.ca.location"), settings.get("ssl.ca.pem"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as librdkafka
    context.check_hostname = settings.get("ssl.endpoint.identification.algorithm") != "none"
    if _flag(settings, "enable.ssl.certificate.verification") is False:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if revoked := settings.get("ssl.crl.location"):
        context.load_verify_locations(revoked)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if suites := settings.get("ssl.cipher.suites"):
        context.set_ciphers(suites)
    if identity := b"\n".join(_identity(settings)):
        with _piped(identity) as chain, _piped(identity) as key:
            context.load_cert_chain(chain, key, settings.get("ssl.key.password", ""))
    return context


@contextmanager
def _piped(data: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read a key once, so that it is not written to a disk."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as file:
            os.set_blocking(writing, False)
            file.write(data)
        yield f"/dev/fd/{reading}"


def _identity(settings: Settings) -> Iterator[bytes]:
    """Yield the client's certificates and key as PEM."""
    for kind in ("certificate", "key"):
        if pem := settings.get(f"ssl.{kind}.pem"):
            yield pem.encode()
        elif path := settings.get(f"ssl.{kind}.location"):
            yield Path(path).read_bytes()
    if path := settings.get("ssl.keystore.location"):
        try:
            from cryptography.hazmat.primitives import serialization as forms
            from cryptography.hazmat.primitives.serialization import pkcs12
        except ImportError:
            raise UnsupportedMechanismError("ssl.keystore.location needs the extra tls") from None
        password = settings.get("ssl.keystore.password", "").encode() or None
        key, own, others = pkcs12.load_key_and_certificates(Path(path).read_bytes(), password)
        yield from (each.public_bytes(forms.Encoding.PEM) for each in (own, *others) if each)
        if key:
            plain = forms.NoEncryption()
            yield key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, plain)
