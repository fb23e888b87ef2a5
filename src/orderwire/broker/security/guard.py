"""A broker's authentication and authorisation, and the storage of its users and ACLs."""

from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Protocol

import msgspec

from orderwire.base.errors import LocalProtocolError, OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.log.storage import Storage, StorageError
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.security.acls import Acls, Binding, ResourceType, decode_rules, encode_rules
from orderwire.broker.security.credentials import Mechanism
from orderwire.broker.security.login import Accounts, Login
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.operations import Operation

UNAUTHENTICATED_BYTES_MAX = 64 << 10
"""The largest request of an unauthenticated client."""
USERS_MAX = 100_000
SECRET_BYTES = 32
_DECISIONS_KEPT_MAX = 10_000
_FILE = "security.json"
_VERSION = 1

Done = Callable[[Refusal | None], None]
Change = Callable[[list[Binding]], list[Binding]]
"""Maps the current ACLs to the new ones, and may run again after a concurrent update. Raises
LocalProtocolError."""


class SecuritySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The authentication and authorisation settings of one broker."""

    mechanisms: tuple[Mechanism, ...] = ()
    """The SASL mechanisms. Without any, clients are not authenticated."""
    authorize: bool = False
    """Whether ACLs are enforced. Otherwise every client may do everything."""
    super_users: tuple[str, ...] = ()
    """Principals (`User:NAME`) that may do everything."""
    allow_without_acl: bool = False
    """Whether a resource without any ACL is open to all clients."""


class SecurityStore(Protocol):
    """Stores users and ACLs. An implementation reports every change to the `Guard`."""

    def put_user(self, name: str, texts: Mapping[str, str], done: Done) -> None:
        """Replace a user's encoded credentials, by mechanism. An empty mapping deletes the user."""
        ...

    def change_rules(self, change: Change, done: Done) -> None:
        """Replace the ACLs by the result of `change`."""
        ...


class Guard:
    """Holds the users and ACLs, starts logins and authorises operations."""

    def __init__(self, settings: SecuritySettings, secret: bytes, chance: Random) -> None:
        self.settings = settings
        self.accounts = Accounts(secret)
        self.acls = Acls(settings.super_users, allow_without_rules=settings.allow_without_acl)
        self.store: SecurityStore | None = None
        self.dormant = False
        """Whether it only stores users, on a broker without security."""
        self.damaged = 0
        """The number of stored credentials found corrupt."""
        self.on_deletion: Callable[[str], None] = lambda user: None
        """Called after a user has lost a credential."""
        self._rng = chance
        self._decisions: dict[tuple[str, str, Operation, ResourceType, str], bool] = {}

    def login(self, mechanisms: tuple[Mechanism, ...] | None = None) -> Login | None:
        """Begin the login of a new connection; None if it needs no authentication."""
        if mechanisms is None:
            mechanisms = self.settings.mechanisms
        return Login(self.accounts, mechanisms, self._nonce) if mechanisms else None

    def _nonce(self) -> str:
        return self._rng.getrandbits(192).to_bytes(24, "big").hex()

    def permits(
        self, principal: str, host: str, operation: Operation, kind: ResourceType, name: str
    ) -> bool:
        """Whether a client is authorised for an operation on a resource."""
        if not self.settings.authorize:
            return True
        key = (principal, host, operation, kind, name)
        known = self._decisions.get(key)
        if known is None:
            known = self.acls.allows(*key)
            if len(self._decisions) >= _DECISIONS_KEPT_MAX:
                self._decisions.clear()
            self._decisions[key] = known
        return known

    def permits_some(
        self, principal: str, host: str, operation: Operation, kind: ResourceType
    ) -> bool:
        """Whether a client may be authorised for an operation on some resource of this type."""
        if not self.settings.authorize:
            return True
        return self.acls.allows_some(principal, host, operation, kind)

    def warning(self) -> str | None:
        """Return what an operator may wrongly expect to be enforced."""
        if self.settings.authorize:
            return None
        if len(self.acls):
            return "the stored ACLs are not enforced; start every broker with --authorize"
        if len(self.accounts.users) > 1:
            return (
                "every user can read, change and delete all topics and users; pass --authorize to "
                "enforce ACLs"
            )
        return None

    def told_user(self, name: str, texts: Mapping[str, str]) -> None:
        """Apply a user's credentials from the store."""
        before = self.accounts.users.get(name, {})
        self.damaged += self.accounts.set_user(name, texts)
        if before.keys() - self.accounts.users.get(name, {}).keys():
            self.on_deletion(name)

    def told_rules(self, rules: Iterable[Binding]) -> None:
        """Apply the ACLs from the store."""
        self.acls.replace(rules)
        self._decisions.clear()


class SecurityDamaged(OrderwireError):
    """The file of users and ACLs is corrupt or has an unknown version."""


class _Kept(msgspec.Struct):
    version: int
    secret: bytes
    users: dict[str, dict[str, str]]
    rules: list[Binding]


class FileSecurityStore:
    """The users and ACLs of a standalone broker, in one file of its data directory."""

    def __init__(self, files: Storage, chance: Random, *, lazy: bool = False) -> None:
        """Read the file, or create it (if `lazy`, at the first change).  Raises SecurityDamaged."""
        self._files = files
        self._guard: Guard | None = None
        data = files.read_file(_FILE)
        if data is None:
            secret = chance.getrandbits(8 * SECRET_BYTES).to_bytes(SECRET_BYTES, "big")
            self._kept = _Kept(_VERSION, secret, {}, [])
            if not lazy:
                self._save(self._kept)
            return
        try:
            self._kept = msgspec.json.decode(data, type=_Kept)
            decode_rules(encode_rules(self._kept.rules))
        except (*UNREADABLE, OrderwireError) as error:
            raise SecurityDamaged(f"{_FILE} ({len(data)} bytes) is corrupt: {error}") from error
        if self._kept.version != _VERSION:
            raise SecurityDamaged(f"{_FILE} has version {self._kept.version}; expected {_VERSION}")

    @property
    def secret(self) -> bytes:
        """The random secret that was generated with the file."""
        return self._kept.secret

    def tell(self, guard: Guard) -> None:
        """Pass a guard the stored users and ACLs, and every later change."""
        self._guard = guard
        guard.store = self
        for name, texts in self._kept.users.items():
            guard.told_user(name, texts)
        guard.told_rules(self._kept.rules)

    def put_user(self, name: str, texts: Mapping[str, str], done: Done) -> None:
        """Replace a user's credentials."""
        users = {**self._kept.users, name: dict(texts)}
        if not texts:
            del users[name]
        if len(users) > USERS_MAX:
            done(Refusal(ErrorCode.POLICY_VIOLATION, f"the limit of {USERS_MAX} users is reached"))
            return
        refusal = self._commit(msgspec.structs.replace(self._kept, users=users))
        if refusal is None and self._guard is not None:
            self._guard.told_user(name, texts)
        done(refusal)

    def change_rules(self, change: Change, done: Done) -> None:
        """Replace all ACLs."""
        try:
            rules = change(list(self._kept.rules))
        except LocalProtocolError as error:
            done(Refusal(ErrorCode.INVALID_REQUEST, str(error)))
            return
        refusal = self._commit(msgspec.structs.replace(self._kept, rules=rules))
        if refusal is None and self._guard is not None:
            self._guard.told_rules(rules)
        done(refusal)

    def _commit(self, kept: _Kept) -> Refusal | None:
        try:
            self._save(kept)
        except StorageError as error:
            return Refusal(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        self._kept = kept
        return None

    def _save(self, kept: _Kept) -> None:
        self._files.replace_file(_FILE, msgspec.json.encode(kept))
