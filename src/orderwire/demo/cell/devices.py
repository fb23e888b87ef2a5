"""The cell's devices. Each is a participant with its own spool."""

from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

from orderwire.demo.cell.messages import (
    ALARMS,
    CELSIUS_MAX,
    COMMANDS,
    INSPECTIONS,
    READINGS,
    Alarm,
    Command,
    Inspection,
    Reading,
)
from orderwire.participant import Participant, Reader, Writer

DOMAIN = "cell"
_WRITES = {"controller": COMMANDS, "arm": READINGS, "monitor": ALARMS, "camera": INSPECTIONS}
_READS = {"controller": ALARMS, "arm": COMMANDS, "monitor": READINGS}
_WAIT_S = 60.0


class Cell(AsyncExitStack):
    """A controller drives an arm, a monitor watches its motor, and a camera inspects parts."""

    def __init__(self, spools: Path, bootstrap: str, broker: str) -> None:
        super().__init__()
        self.written = Counter[str]()
        self._spools, self._bootstrap, self._broker = spools, bootstrap, broker
        self._devices: dict[str, Participant] = {}
        self._writers: dict[str, Writer] = {}
        self._readers: dict[str, Reader] = {}
        self._speed_percent = 0
        self._celsius = 58.0

    @property
    def spooled(self) -> int:
        """The number of samples that the log has not acknowledged."""
        return sum(device.spool.samples for device in self._devices.values() if device.spool)

    async def start(self) -> None:
        """Switch all devices on, and wait until they have matched."""
        for name in _WRITES:
            await self._switch_on(name)
        for name in _READS:
            await self._writers[name].wait_matched(1, _WAIT_S)

    async def set_speed(self, percent: int) -> None:
        """Send a command from the controller, and wait until the arm has it."""
        self._write("controller", Command(percent))
        command = await self._readers["arm"].read()
        self._speed_percent = command.data.speed_percent

    def inspect(self) -> None:
        """Publish the camera's measurement of the next part."""
        part = self.written["camera"] + 1
        self._write("camera", Inspection(part, width_mm=round(24.97 + part % 7 / 100, 2)))

    async def move(self) -> None:
        """Publish one reading of the motor. An alarm makes the controller stop the arm."""
        self._write("arm", self._measure_motor())
        reading = await self._readers["monitor"].read()
        if reading.data.celsius > CELSIUS_MAX and not self.written["monitor"]:
            self._write("monitor", Alarm(f"motor above {CELSIUS_MAX} °C"))
            await self._readers["controller"].read()
            await self.set_speed(0)

    async def erase_camera_spool(self) -> None:
        """Restart the camera without the files that hold its samples, as after a disk fault."""
        await self._devices["camera"].close()
        for path in (self._spools / "camera").rglob("*"):
            if path.is_file() and path.suffix != ".status":
                path.unlink()
        await self._switch_on("camera")

    async def flush(self) -> None:
        """Wait until the log has all that the devices hold."""
        for device in self._devices.values():
            await device.flush(_WAIT_S)

    async def _switch_on(self, name: str) -> None:
        device = Participant(
            name,
            domain=DOMAIN,
            bootstrap=self._bootstrap,
            brokers=self._broker,
            spool=self._spools / name,
        )
        self._devices[name] = await self.enter_async_context(device)
        self._writers[name] = device.writer(_WRITES[name])
        if name in _READS:
            topic = _READS[name]
            # A reader of a name is live only, so control does not depend on the log.
            self._readers[name] = device.reader(topic.name, order=topic.order, decode=topic.decode)

    def _write(self, device: str, message: object) -> None:
        self._writers[device].write(message)
        self.written[device] += 1

    def _measure_motor(self) -> Reading:
        amperes = 9 * (self._speed_percent / 100) ** 2
        settles_at_celsius = 30 + 10 * amperes
        self._celsius += (settles_at_celsius - self._celsius) / 8
        return Reading(round(amperes, 1), round(self._celsius, 1))
