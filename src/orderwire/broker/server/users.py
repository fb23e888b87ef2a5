"""Applies a --users file to the stored users."""

import asyncio
import secrets
from collections.abc import Mapping
from functools import partial

from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.security.credentials import SALT_BYTES
from orderwire.broker.security.guard import Guard
from orderwire.broker.security.listed import LISTED, is_revoked, with_listed_password
from orderwire.broker.server.limits import BrokerFailed

_NAMES_SHOWN = 10


async def apply_users(guard: Guard, passwords: Mapping[str, str]) -> list[str]:
    """Create or update these users, and return warnings. Raises BrokerFailed."""
    accounts, revoked = guard.accounts, []
    for name, password in passwords.items():
        if not await _apply_user(guard, name, password):
            revoked.append(name)
    unlisted = [
        name for name in accounts.users if LISTED in accounts.stored[name] and name not in passwords
    ]
    warnings = []
    if revoked:
        warnings.append(
            f"--users does not restore the deleted credentials of {_some(revoked)}; remove these "
            "lines, or set new passwords"
        )
    if unlisted:
        warnings.append(
            f"users that were removed from --users can still log in: {_some(unlisted)}; run "
            "`orderwire fleet revoke NAME` for each"
        )
    return warnings


async def _apply_user(guard: Guard, name: str, password: str) -> bool:
    """Return False if the password was revoked."""
    accounts = guard.accounts
    salt = partial(secrets.token_bytes, SALT_BYTES)
    while True:
        stored, known = accounts.stored.get(name, {}), accounts.users.get(name, {})
        if await asyncio.to_thread(is_revoked, stored, password):
            return False
        texts = await asyncio.to_thread(with_listed_password, stored, known, password, salt)
        # Another broker may have changed the user meanwhile.
        if accounts.stored.get(name, {}) == stored:
            break
    if texts != stored:
        await _save(guard, name, texts)
    return True


async def _save(guard: Guard, name: str, texts: Mapping[str, str]) -> None:
    assert guard.store is not None
    saved: asyncio.Future[Refusal | None] = asyncio.get_running_loop().create_future()
    guard.store.put_user(name, texts, saved.set_result)
    if (refusal := await saved) is not None:
        raise BrokerFailed(f"cannot save user {name!r}: {refusal.message}")


def _some(names: list[str]) -> str:
    shown = ", ".join(map(repr, sorted(names)[:_NAMES_SHOWN]))
    return shown if len(names) <= _NAMES_SHOWN else f"{shown} and {len(names) - _NAMES_SHOWN} more"
