"""The cell's process: works one short shift, then keeps its broker running for the ingest."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from orderwire.demo.cell.devices import DOMAIN, Cell
from orderwire.demo.cell.messages import Shift
from orderwire.demo.cell.uplink import DemoUplink
from orderwire.demo.children import Parent
from orderwire.demo.conference import open_domain
from orderwire.server.broker import BrokerProcess

_CYCLE_S = 0.1


async def _work(cell: Cell, cycles: int, *, inspects: bool = True) -> None:
    for _ in range(cycles):
        if inspects:
            cell.inspect()
        await cell.move()
        await asyncio.sleep(_CYCLE_S)


async def _overheat(cell: Cell) -> None:
    """Drive the arm too fast, while the camera is off."""
    await _work(cell, 15, inspects=False)
    await cell.set_speed(100)
    await _work(cell, 20, inspects=False)


async def _shift(cell: Cell, uplink: DemoUplink, broker: str) -> Shift:
    uplink.connect(broker)
    await cell.start()
    await cell.flush()
    await cell.set_speed(60)
    await _work(cell, 15)
    await cell.flush()
    logged_inspections = cell.written["camera"]

    await uplink.cut()
    cut_ns = time.time_ns()
    await _work(cell, 12)
    destroyed = cell.written["camera"] - logged_inspections
    await asyncio.gather(cell.erase_camera_spool(), _overheat(cell))
    await _work(cell, 5)
    spooled = cell.spooled

    uplink.connect(broker)
    restored_ns = time.time_ns()
    await _work(cell, 15)
    await cell.flush()
    return Shift(
        broker=uplink.address,
        written=dict(cell.written),
        spooled=spooled,
        destroyed=destroyed,
        cut_ns=cut_ns,
        restored_ns=restored_ns,
    )


async def _run(leader: Parent) -> None:
    folder = Path(msgspec.json.decode(await leader.settings(), type=str))
    async with AsyncExitStack() as stack:
        uplink = await stack.enter_async_context(DemoUplink())
        broker = stack.enter_context(
            BrokerProcess.start(folder / "broker", f"--advertise={uplink.address}", tied=True)
        )
        discovery = await open_domain(DOMAIN)
        stack.push_async_callback(discovery.close)
        async with Cell(folder / "spools", discovery.address, uplink.address) as cell:
            shift = await _shift(cell, uplink, broker.address)
        leader.say("finished", shift=shift)
        await leader.order()


if __name__ == "__main__":
    asyncio.run(_run(Parent()))
