"""Keeps a --users file from restoring a password that was revoked.

Next to its credentials by mechanism, a stored user can have two SCRAM-SHA-256 verifiers that allow
no login.
"""

from collections.abc import Callable, Mapping

from orderwire.broker.security.credentials import (
    Credential,
    CredentialDamaged,
    Mechanism,
    credentials_unless,
)

LISTED = "listed"
"""The password that a --users file last gave the user."""
REVOKED = "revoked"
"""The listed password at the time when one of the user's credentials was deleted."""
_MECHANISM = Mechanism.SCRAM_SHA_256


def with_listed_password(
    stored: Mapping[str, str],
    known: Mapping[Mechanism, Credential],
    password: str,
    salt: Callable[[], bytes],
) -> dict[str, str]:
    """Return what to store for a line of the file. Takes milliseconds."""
    texts = {**stored, **(credentials_unless(known, password, salt) or {})}
    texts[LISTED] = texts[_MECHANISM.value]
    return texts


def revoke_listed_password(texts: dict[str, str]) -> None:
    """Call when a credential is deleted."""
    if LISTED in texts:
        texts[REVOKED] = texts.pop(LISTED)


def is_revoked(stored: Mapping[str, str], password: str) -> bool:
    """Return whether the file must not set this password. Takes milliseconds."""
    if REVOKED not in stored:
        return False
    try:
        return Credential.from_text(_MECHANISM, stored[REVOKED]).is_of(password)
    except CredentialDamaged:
        return True
