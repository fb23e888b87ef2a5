"""Brokers that start together apply the same --users file."""

import asyncio
from types import SimpleNamespace

import pytest

from orderwire.broker.security.listed import LISTED, REVOKED, with_listed_password
from orderwire.broker.security.login import Accounts
from orderwire.broker.server.users import apply_users


@pytest.mark.parametrize("revokes", [False, True])
def test_a_change_by_another_broker_is_kept(revokes):
    theirs = with_listed_password({}, {}, "secret", lambda: bytes(16))
    if revokes:
        theirs = {REVOKED: theirs[LISTED]}
    accounts = Accounts(bytes(32))

    def put_user(name, texts, done):
        accounts.set_user(name, texts)
        done(None)

    async def start():
        asyncio.get_running_loop().call_soon(accounts.set_user, "ana", theirs)
        guard = SimpleNamespace(accounts=accounts, store=SimpleNamespace(put_user=put_user))
        return await apply_users(guard, {"ana": "secret"})

    warnings = asyncio.run(start())
    assert accounts.stored["ana"] == theirs
    assert len(warnings) == revokes
