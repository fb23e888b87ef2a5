"""A broker on real files after a restore or a long stop, under a wall clock that the test sets."""

import asyncio
import shutil
import subprocess
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from broker_harness.cluster_fake import FakeJoining, FakeZookeeper
from broker_harness.corruption import create, partition, until
from broker_harness.logs import batch
from click.testing import CliRunner

from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.server import server as server_module
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.restores import read_uptime
from orderwire.cli.main import main
from orderwire.net.clock import GroupClock

pytestmark = pytest.mark.network
HOUR = 3_600_000
DAY = 24 * HOUR


class Site:
    """One data directory with one record."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.data = folder, folder / "log"
        self.ahead_ms = 0
        self.configs: dict[str, str] = {}
        self.warnings: list[str] = []
        real = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: real() + self.ahead_ms * 1_000_000)
        monkeypatch.setattr(server_module, "GroupClock", lambda: GroupClock(wall_ns=time.time_ns))
        monkeypatch.setattr(server_module, "_TICK_S", 0.01)

    @asynccontextmanager
    async def running(self):
        settings = BrokerSettings(topics=TopicSettings(configs=self.configs))
        server = await BrokerServer.start(self.data, settings=settings)
        try:
            self.warnings = server.security_warnings
            await until(lambda: not server.broker.opening)
            yield server
        finally:
            await server.close()

    def write(self, **configs: str) -> None:
        self.configs = {name.replace("_", "."): value for name, value in configs.items()}

        async def work() -> None:
            async with self.running() as server:
                await create(server, 1)
                now_ms = time.time_ns() // 1_000_000
                partition(server).log.append(batch(at_ms=now_ms), 0, now_ms)

        asyncio.run(work())

    def keeps(self, *, after_ms: int, running_ms: int = 0) -> bool:
        """Start after a stop, run, and return whether retention then keeps the record."""
        self.ahead_ms += after_ms

        async def work() -> bool:
            async with self.running() as server:
                log = partition(server).log
                if running_ms:
                    self.ahead_ms += running_ms
                    await until(lambda: log.config.clock_offset_ms >= running_ms - 1_000)
                log.maintain(server.clock.now() // 1_000_000)
                return log.start_offset == 0

        return asyncio.run(work())

    def shell(self, command: str) -> None:
        subprocess.run(command, shell=True, check=True, cwd=self.folder)

    def restore(self, options: str = "") -> None:
        self.shell(f"tar {options} --exclude=reserve -cf b.tar log && rm -r log && tar -xpf b.tar")

    @property
    def reports_restore(self) -> bool:
        return any("was restored" in each for each in self.warnings)


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


@pytest.mark.parametrize("counted_from", ["timestamp", "arrival"])
@pytest.mark.parametrize("is_old_release", [False, True], ids=["current", "0.5.0"])
def test_an_old_backup_gets_a_full_retention_time(site, counted_from, is_old_release):
    site.write(orderwire_retention_from=counted_from)
    if is_old_release:
        (site.data / "uptime.json").unlink(missing_ok=True)
    site.restore()
    assert site.keeps(after_ms=8 * DAY)
    assert site.reports_restore
    assert site.keeps(after_ms=DAY, running_ms=DAY)
    assert [site.keeps(after_ms=DAY + HOUR) for _ in range(6)] == [True] * 5 + [False]
    assert not site.warnings


@pytest.mark.parametrize("how", ["tar", "tar twice", "pax", "copy", "snapshot", "corrupt"])
def test_a_restore_protects_a_short_retention_for_an_hour_of_running(site, how):
    site.write(retention_ms="60000")
    if how == "tar twice":
        site.restore()
        assert site.keeps(after_ms=0, running_ms=HOUR - 60_000)
    if how == "copy":
        shutil.copytree(site.data.rename(site.folder / "old"), site.data)
    elif how == "snapshot":
        site.shell("touch log/lock")
    elif how == "corrupt":
        (site.data / "uptime.json").write_text("{")
    else:
        site.restore("--format=pax" if how == "pax" else "")
    assert site.keeps(after_ms=HOUR, running_ms=HOUR // 2)
    assert site.reports_restore == (how != "corrupt")
    assert site.keeps(after_ms=16 * HOUR)
    assert not site.keeps(after_ms=0, running_ms=HOUR // 2)


@pytest.mark.parametrize("is_old_release", [False, True], ids=["current", "0.5.0"])
def test_a_shutdown_of_three_weeks_does_not_count_but_nights_do(site, is_old_release):
    site.write(retention_ms=str(2 * DAY))
    if is_old_release:
        (site.data / "uptime.json").unlink(missing_ok=True)
    assert site.keeps(after_ms=21 * DAY)
    assert site.warnings == [
        "the broker did not run for 21.0 days, or its clock has jumped ahead; that time does not "
        "count towards retention"
    ]
    assert site.keeps(after_ms=16 * HOUR, running_ms=8 * HOUR)
    assert not site.keeps(after_ms=16 * HOUR, running_ms=9 * HOUR)


def test_a_rename_and_a_change_of_mode_are_no_restore(site):
    site.write(retention_ms="60000")
    site.shell("chmod -R go-r log && mv log moved")
    site.data = site.folder / "moved"
    assert not site.keeps(after_ms=HOUR)
    assert not site.warnings


def test_an_empty_broker_that_joins_later_counts_ages_from_then(tmp_path):
    async def work():
        shared, ages = FakeZookeeper(), []
        async with AsyncExitStack() as stack:
            for node in range(2):
                server = await BrokerServer.start(
                    tmp_path / str(node),
                    settings=BrokerSettings(node_id=node, allow_single_member=True),
                    cluster=FakeJoining(shared, node),
                )
                stack.push_async_callback(server.close)
                if node == 0:
                    await create(server, 1)
                now_ms = time.time_ns() // 1_000_000
                ages.append(server.broker.retention_clock.age_ms(now_ms - 8 * DAY, now_ms))
        assert ages[0] == 8 * DAY
        assert 0 < ages[1] < DAY

    asyncio.run(work())


def test_version_1_of_the_file_is_read_and_written(tmp_path):
    fixture = Path(__file__).parents[2] / "compat/uptime-1.json"
    shutil.copy(fixture, tmp_path / "uptime.json")
    record = read_uptime(tmp_path)
    assert record.uptime.pauses == ((1_800_000_000_000, 1_801_814_400_000),)
    assert msgspec.json.encode(record) == fixture.read_bytes().strip()


def test_topic_commands_warn_while_a_restore_delays_retention(site):
    async def warning(server, *arguments):
        command = ["topic", *arguments, f"--bootstrap=127.0.0.1:{server.address[1]}"]
        done = await asyncio.to_thread(CliRunner().invoke, main, command)
        assert done.exit_code == 0, done.output
        return done.stderr

    async def work():
        short, long = "--config=retention.ms=1000", f"--config=retention.ms={DAY}"
        async with site.running() as server:
            name = partition(server).topic
            assert not await warning(server, "alter", name, long)
        site.restore()
        async with site.running() as server:
            for command in (["alter", name, short], ["describe", name], ["create", "new", short]):
                text = await warning(server, *command)
                assert "restore" in text
                assert f"orderwire topic delete-records {command[1]} " in text
            assert not await warning(server, "create", "other", long)
            assert not await warning(server, "alter", name, "--config=retention.bytes=1000000")
            assert not await warning(server, "alter", name, "--config=retention.ms=-1")
            assert partition(server).log.start_offset == 0
            await warning(server, "delete-records", name, "--all")
            assert partition(server).log.start_offset > 0

            site.ahead_ms += 2 * HOUR
            await until(lambda: not server.broker.retention_clock.is_held)
            assert not await warning(server, "alter", name, short)
            assert "another 22 h" in await warning(server, "alter", name, long)

    site.write()
    asyncio.run(work())
