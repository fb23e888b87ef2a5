"""One connection's SASL exchange: SaslHandshake, then SaslAuthenticate until it ends."""

import hmac
from collections import OrderedDict
from collections.abc import Callable, Mapping

import msgspec

from orderwire.base.caches import trim
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.security.credentials import SCRAM, Credential, CredentialDamaged, Mechanism
from orderwire.broker.security.scram import (
    NO_SUCH_LOGIN,
    LoginRefused,
    PlainLogin,
    ScramServer,
)
from orderwire.kafka.error_codes import ErrorCode

ANONYMOUS = "User:ANONYMOUS"
"""Kafka's principal for an unauthenticated client."""
PASSWORDS_KNOWN_MAX = 1_000
"""The size of the cache of verified passwords, whose keyed hashes save a key derivation."""


class Accounts:
    """The users and their credentials in memory, updated from the store."""

    def __init__(self, secret: bytes) -> None:
        """`secret` is the cluster's permanent random key. Decoy salts are derived from it."""
        self.secret = secret
        self._users: dict[str, dict[Mechanism, Credential]] = {}
        self.stored: dict[str, Mapping[str, str]] = {}
        """The store's entries, including those of revoked users."""
        self.on_refusal: Callable[[str], None] = lambda name: None
        """Called with the untrusted name of a login that has failed."""
        self._verified: OrderedDict[bytes, None] = OrderedDict()

    @property
    def users(self) -> Mapping[str, Mapping[Mechanism, Credential]]:
        """The credentials by user name and mechanism."""
        return self._users

    def set_user(self, name: str, texts: Mapping[str, str]) -> int:
        """Replace a user's credentials by these encoded ones, and return how many are corrupt."""
        found: dict[Mechanism, Credential] = {}
        damaged = 0
        for mechanism in SCRAM:
            if mechanism.value in texts:
                try:
                    found[mechanism] = Credential.from_text(mechanism, texts[mechanism.value])
                except CredentialDamaged:
                    damaged += 1
        if found:
            self._users[name] = found
        else:
            self._users.pop(name, None)
        if texts:
            self.stored[name] = dict(texts)
        else:
            self.stored.pop(name, None)
        return damaged

    def find(self, name: str, mechanism: Mechanism) -> Credential | None:
        """Return a credential."""
        return self._users.get(name, {}).get(mechanism)

    def is_known_password(self, login: PlainLogin) -> bool:
        """Whether this password was verified before, against a credential that is unchanged."""
        return any(
            self._cache_key(login, each) in self._verified
            for each in self._users.get(login.user, {}).values()
        )

    def is_right(self, login: PlainLogin) -> bool:
        """Verify a password. It takes milliseconds, for known and unknown users alike."""
        known = next(iter(self._users.get(login.user, {}).values()), None)
        credential = known or Credential(SCRAM[0], self.secret, 4_096, self.secret, self.secret)
        return credential.is_of(login.password) and known is not None

    def note_right(self, login: PlainLogin) -> None:
        """Cache a verified password."""
        for each in list(self._users.get(login.user, {}).values())[:1]:
            self._verified[self._cache_key(login, each)] = None
        trim(self._verified, PASSWORDS_KNOWN_MAX)

    def _cache_key(self, login: PlainLogin, credential: Credential) -> bytes:
        message = f"{login.user}\0{login.password}\0".encode() + credential.stored_key
        return hmac.digest(self.secret, message, "sha256")


class Challenge(msgspec.Struct, frozen=True):
    """A SASL challenge, to which the client must respond."""

    data: bytes


class LoggedIn(msgspec.Struct, frozen=True):
    """The client has authenticated as this principal."""

    principal: str
    data: bytes


class CheckAside(msgspec.Struct, frozen=True):
    """The caller must run `Accounts.is_right` in a worker thread, then call `Login.checked`."""

    login: PlainLogin


class LoginRefusal(msgspec.Struct, frozen=True):
    """The login failed: send this error, then close the connection."""

    error: ErrorCode
    message: str


class Login:
    """One connection's login, and its result."""

    def __init__(
        self, accounts: Accounts, mechanisms: tuple[Mechanism, ...], nonce: Callable[[], str]
    ) -> None:
        """`mechanisms` are those of the listener."""
        self._accounts = accounts
        self._mechanisms = mechanisms
        self._nonce = nonce
        self._mechanism: Mechanism | None = None
        self._scram: ScramServer | None = None
        self._pending_login: PlainLogin | None = None
        self._user: str | None = None
        self._is_over = False
        self.principal: str | None = None
        """None until the client has authenticated."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the listener's mechanisms."""
        return tuple(each.value for each in self._mechanisms)

    def has_lost_credential(self, user: str) -> bool:
        """Whether it has logged in as this user, or begun to, and could not do so again."""
        if user != self._user:
            return False
        left = self._accounts.users.get(user, {})
        return not left if self._mechanism is Mechanism.PLAIN else self._mechanism not in left

    def handshake(self, mechanism: str) -> ErrorCode:
        """Choose a mechanism."""
        if self._mechanism is not None or self._is_over:
            return ErrorCode.ILLEGAL_SASL_STATE
        chosen = next((each for each in self._mechanisms if each.value == mechanism), None)
        if chosen is None:
            return ErrorCode.UNSUPPORTED_SASL_MECHANISM
        self._mechanism = chosen
        return ErrorCode.NONE

    def authenticate(self, data: bytes) -> Challenge | LoggedIn | CheckAside | LoginRefusal:
        """Handle the client's next SASL message."""
        mechanism = self._mechanism
        if mechanism is None or self._pending_login is not None or self._is_over:
            self._is_over = True
            return LoginRefusal(ErrorCode.ILLEGAL_SASL_STATE, "unexpected SaslAuthenticate request")
        try:
            if mechanism is Mechanism.PLAIN:
                return self._plain(PlainLogin.parse(data))
            if self._scram is None:
                self._scram = ScramServer(
                    mechanism, self._accounts.find, self._nonce(), self._accounts.secret
                )
                challenge = Challenge(self._scram.first(data))
                self._user = self._scram.user
                return challenge
            return self._done(self._scram.user, self._scram.final(data))
        except (LoginRefused, RemoteProtocolError) as error:
            self._is_over = True
            if isinstance(error, LoginRefused) and self._user is not None:
                self._accounts.on_refusal(self._user)
            return LoginRefusal(ErrorCode.SASL_AUTHENTICATION_FAILED, str(error))

    def _plain(self, login: PlainLogin) -> LoggedIn | CheckAside:
        self._user = login.user
        if self._accounts.is_known_password(login):
            return self._done(login.user, b"")
        self._pending_login = login
        return CheckAside(login)

    def checked(self, *, is_right: bool) -> LoggedIn | LoginRefusal:
        """Finish the login with the result of a `CheckAside`."""
        login, self._pending_login = self._pending_login, None
        assert login is not None
        if not is_right:
            self._is_over = True
            self._accounts.on_refusal(login.user)
            return LoginRefusal(ErrorCode.SASL_AUTHENTICATION_FAILED, NO_SUCH_LOGIN)
        self._accounts.note_right(login)
        return self._done(login.user, b"")

    def _done(self, user: str, data: bytes) -> LoggedIn:
        self._is_over = True
        self.principal = f"User:{user}"
        return LoggedIn(self.principal, data)
