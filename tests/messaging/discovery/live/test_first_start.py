"""A correct first start, and a check of it, log nothing misleading."""

import asyncio

import pytest
from certificates import Authority
from discovered import until

from orderwire import Participant
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets import bootstrap_state
from orderwire.messaging.discovery.sockets.bootstrap_service import BootstrapService
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.server.doctor.network import _tcp

pytestmark = pytest.mark.network


def serve(tmp_path, work, *, first, credentials=None):
    async def run():
        transport = await DiscoveryTransport.open(
            "127.0.0.1:0", domain="default", credentials=credentials
        )
        service = BootstrapService(
            transport,
            BootstrapSettings(),
            domain="default",
            listen=transport.address,
            state_path=tmp_path / "state.json",
            first=first,
        )
        try:
            await work(transport.address)
        finally:
            await service.close()
        return transport

    return asyncio.run(run())


def test_doctors_probe_is_not_a_failed_handshake(tmp_path, caplog):
    authority = Authority(tmp_path, "plant")

    async def work(address):
        assert (await _tcp("the bootstrap server", address, 30)).status == "ok"
        async with Participant("ana", bootstrap=address, credentials=authority.credentials("ana")):
            pass

    transport = serve(tmp_path, work, first=True, credentials=authority.credentials("server"))
    assert (caplog.messages, transport.refusals.total()) == ([], 0)


@pytest.mark.parametrize("first", [False, True])
def test_a_server_without_a_state_file_is_not_reported_as_restarted(
    tmp_path, caplog, monkeypatch, first
):
    monkeypatch.setattr(bootstrap_state, "is_loopback", lambda _: False)

    async def work(address):
        async def join():
            async with Participant("ana", bootstrap=address):
                pass

        joining = asyncio.create_task(join())
        await until(lambda: joining.done() or "waiting for an id" in caplog.text)
        assert joining.done() == first
        joining.cancel()
        await asyncio.wait([joining])
        assert joining.cancelled() or joining.result() is None

    serve(tmp_path, work, first=first)
    assert "restarted" not in caplog.text
    assert ("--first skips" in caplog.text) != first
