"""The server's side of SCRAM-SHA-256 and SCRAM-SHA-512.  [RFC 5802, RFC 7677]"""

import hashlib
import hmac
from base64 import b64decode, b64encode
from collections.abc import Callable

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.security.credentials import ITERATIONS_MIN, SALT_BYTES, Credential, Mechanism

MESSAGE_BYTES_MAX = 4_096
NONCE_CHARACTERS_MAX = 512
NO_SUCH_LOGIN = "authentication failed: invalid user name or password"
"""The same for an unknown user and a wrong password, so it does not reveal which users exist."""

Find = Callable[[str, Mechanism], Credential | None]
"""Returns the credential of a user for a mechanism."""


class LoginRefused(Exception):
    """Authentication failed. The message is sent to the client."""


class ScramServer:
    """One login: `first`, then `final`."""

    def __init__(self, mechanism: Mechanism, find: Find, nonce: str, secret: bytes) -> None:
        """`nonce` is random for each login, and `secret` belongs to the cluster.

        An unknown user gets a salt derived from `secret`, which is as stable as a known user's.
        """
        self._mechanism = mechanism
        self._find = find
        self._nonce = nonce
        self._secret = secret
        self._credential: Credential | None = None
        self._is_known = False
        self._binding = ""
        self._first_messages = ""
        self.user = ""

    def first(self, data: bytes) -> bytes:
        """Answer the client's first message.  Raises RemoteProtocolError, LoginRefused."""
        text = _text(data)
        flag, comma, rest = text.partition(",")
        authorization, comma2, bare = rest.partition(",")
        if not comma or not comma2 or flag[:1] not in ("n", "y"):
            raise RemoteProtocolError(
                f"invalid SCRAM header {flag[:20]!r}; channel binding is not supported"
            )
        self._binding = f"{flag},{authorization},"
        fields = _fields(bare)
        if not fields or fields[0][0] != "n" or len(fields) < 2 or fields[1][0] != "r":
            raise RemoteProtocolError("the first SCRAM message lacks a user name or nonce")
        if any(name == "tokenauth" for name, _ in fields):
            raise LoginRefused("delegation tokens are not supported")
        self.user = _name(fields[0][1])
        if authorization and _name(authorization.removeprefix("a=")) != self.user:
            raise LoginRefused("the authorization id must match the user name")
        nonce = fields[1][1]
        if not nonce or len(nonce) > NONCE_CHARACTERS_MAX:
            raise RemoteProtocolError(
                f"the SCRAM nonce has {len(nonce)} characters; expected 1 to {NONCE_CHARACTERS_MAX}"
            )
        self._nonce = nonce + self._nonce
        found = self._find(self.user, self._mechanism)
        self._is_known = found is not None
        self._credential = found if found is not None else self._decoy_credential()
        salt = b64encode(self._credential.salt).decode()
        answer = f"r={self._nonce},s={salt},i={self._credential.iterations}"
        self._first_messages = f"{bare},{answer}"
        return answer.encode()

    def final(self, data: bytes) -> bytes:
        """Check the proof, and return the server's. Raises RemoteProtocolError, LoginRefused."""
        credential = self._credential
        assert credential is not None, "final before first"
        text = _text(data)
        without, comma, proof_text = text.rpartition(",p=")
        fields = dict(_fields(without))
        if not comma or "c" not in fields or "r" not in fields:
            raise RemoteProtocolError("the final SCRAM message lacks a binding, nonce or proof")
        proof = _bytes(proof_text)
        if _bytes(fields["c"]) != self._binding.encode():
            raise RemoteProtocolError("the SCRAM channel binding changed during authentication")
        digest = self._mechanism.digest
        auth_message = f"{self._first_messages},{without}".encode()
        signature = hmac.digest(credential.stored_key, auth_message, digest)
        if len(proof) != len(signature):
            raise RemoteProtocolError(
                f"the SCRAM proof has {len(proof)} bytes; expected {len(signature)}"
            )
        client_key = bytes(a ^ b for a, b in zip(signature, proof, strict=True))
        stored = hashlib.new(digest, client_key).digest()
        is_right = hmac.compare_digest(stored, credential.stored_key)
        same_nonce = hmac.compare_digest(fields["r"].encode(), self._nonce.encode())
        if not (is_right and same_nonce and self._is_known):
            raise LoginRefused(NO_SUCH_LOGIN)
        verifier = hmac.digest(credential.server_key, auth_message, digest)
        return b"v=" + b64encode(verifier)

    def _decoy_credential(self) -> Credential:
        """Return a decoy credential for an unknown user."""
        salt = hmac.digest(self._secret, f"{self._mechanism.value} {self.user}".encode(), "sha256")
        key = hmac.digest(self._secret, salt, self._mechanism.digest)
        return Credential(self._mechanism, salt[:SALT_BYTES], ITERATIONS_MIN, key, key)


class PlainLogin(msgspec.Struct, frozen=True):
    """A user name and password. Checking them takes milliseconds, so a worker thread does it."""

    user: str
    password: str

    @classmethod
    def parse(cls, data: bytes) -> "PlainLogin":
        """Read `[authzid] NUL user NUL password`.  Raises RemoteProtocolError, LoginRefused."""
        parts = _text(data).split("\0")
        if len(parts) != 3 or not parts[1] or not parts[2]:
            raise RemoteProtocolError(
                "invalid PLAIN message; expected [authzid] NUL user NUL password"
            )
        if parts[0] and parts[0] != parts[1]:
            raise LoginRefused("the authorization id must match the user name")
        return cls(parts[1], parts[2])

    def __repr__(self) -> str:
        return f"PlainLogin({self.user!r}, …)"


def _text(data: bytes) -> str:
    if len(data) > MESSAGE_BYTES_MAX:
        raise RemoteProtocolError(
            f"the SASL message has {len(data)} bytes; the limit is {MESSAGE_BYTES_MAX}"
        )
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError("the SASL message is not valid UTF-8") from None


def _fields(text: str) -> list[tuple[str, str]]:
    return [(name, value) for name, _, value in (part.partition("=") for part in text.split(","))]


def _name(text: str) -> str:
    """Undo the escapes of `,` and `=`."""
    name = text.replace("=2C", ",").replace("=3D", "=")
    if text.count("=") != text.count("=2C") + text.count("=3D"):
        raise RemoteProtocolError("the SCRAM user name contains an unescaped '='")
    return name


def _bytes(text: str) -> bytes:
    try:
        return b64decode(text, validate=True)
    except ValueError:
        raise RemoteProtocolError("the SCRAM message contains invalid base64") from None
