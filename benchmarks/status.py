"""What status records cost. The baseline is the same code with the status reporter not started.

write  Samples per second and per CPU second of a writer of 64 bytes, with and without a spool.
short  Milliseconds for a participant to open, log one sample and close.
idle   Bytes per second of an idle MQTT bridge: in the log, and on its link in
       both directions with all packet headers. Needs root, Mosquitto and iproute2.
"""

import asyncio
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path
from unittest.mock import patch

import harness

from orderwire import Fifo, Participant, Persistent, Topic
from orderwire.records.status.follower import StatusFollower
from orderwire.server.broker import BrokerProcess
from orderwire.spool.status.reporter import IDLE_S, INTERVAL_S, LONG_IDLE_FACTOR, StatusReporter
from recorder import LOG, Site, until

TOPIC = Topic("bench", Fifo(), durability=Persistent())
WITHOUT_STATUS = """
import runpy
from orderwire.spool.status.reporter import StatusReporter
StatusReporter.start = lambda self: None
runpy.run_module("orderwire", run_name="__main__")
"""


async def write(brokers: str, spool: Path | None) -> dict[str, float]:
    """Write for one status interval."""
    async with Participant("robot", brokers=brokers, spool=spool) as participant:
        writer, payload, count = participant.writer(TOPIC), os.urandom(64), 0
        await participant.flush()
        began, cpu_began = time.perf_counter(), time.process_time()
        while time.perf_counter() < began + INTERVAL_S:
            for _ in range(1_000):
                writer.write(payload)
                await writer.drain()
            count += 1_000
        await participant.flush()
        case = "spooled_writes" if spool else "writes"
        return {
            f"{case}_per_s": count / (time.perf_counter() - began),
            f"{case}_per_cpu_s": count / (time.process_time() - cpu_began),
        }


async def short(brokers: str) -> dict[str, float]:
    durations = []
    for _ in range(5):
        began = time.perf_counter()
        async with Participant("job", brokers=brokers) as participant:
            participant.writer(TOPIC).write(b"done")
        durations.append(time.perf_counter() - began)
    return {"short_ms": 1_000 * statistics.median(durations)}


def writers(*, has_status: bool) -> dict[str, float]:
    with (
        tempfile.TemporaryDirectory() as folder,
        BrokerProcess.start(Path(folder, "log"), tied=True) as broker,
        nullcontext() if has_status else patch.object(StatusReporter, "start"),
    ):
        os.environ["ORDERWIRE_RUNTIME_DIR"] = f"{folder}/runtime"
        figures = asyncio.run(short(broker.address))
        for spool in None, Path(folder, "spool"):
            figures |= asyncio.run(write(broker.address, spool))
        return figures


def idle_site(stack: ExitStack, streams: int, *, has_status: bool) -> Site:
    """Start a bridge, and let it log one message in each of its streams."""
    site = Site(stack)
    with site.server.entered():
        broker = BrokerProcess.start(site.folder / "log", "--insecure", listen=LOG, tied=True)
        stack.enter_context(broker)
    program = ["-m", "orderwire"] if has_status else ["-c", WITHOUT_STATUS]
    options = ["--url=mqtt://127.0.0.1", "--in=#", "--durability=persistent", "--prefix=fleet/r1"]
    site.start(
        "connected to", sys.executable, *program, "bridge", "mqtt", *options, f"--brokers={LOG}"
    )
    for number in range(streams):
        site.device.publish(f"sensor{number}", b"up", qos=1)
    if has_status:
        with site.server.entered(), closing(StatusFollower({"bootstrap.servers": LOG})) as follower:
            until(lambda: acknowledged(follower) == streams)
    return site


def acknowledged(follower: StatusFollower) -> int:
    follower.read()
    sources = follower.fold.sources()
    return sum(each.acknowledged for source in sources for each in source.streams().values())


def log_bytes(site: Site) -> int:
    return sum(each.stat().st_size for each in site.folder.glob("log/topics/*/*/*.log"))


def idle(seconds: float) -> tuple[dict[str, float], dict[str, float]]:
    """Return the figures with status records, and without."""
    with ExitStack() as stack:
        baseline = idle_site(stack, 1, has_status=False)
        sites = {streams: idle_site(stack, streams, has_status=True) for streams in (1, 200)}
        time.sleep(1.5 * INTERVAL_S)  # the last change is sent twice
        before = {
            site: (log_bytes(site), site.link_bytes()) for site in (baseline, *sites.values())
        }
        time.sleep(seconds)
        log = {site: (log_bytes(site) - size) / seconds for site, (size, _) in before.items()}
        link = {site: (site.link_bytes() - size) / seconds for site, (_, size) in before.items()}
    ours, theirs = {}, {}
    for streams, site in sites.items():
        assert log[site] > 0, "the bridge has sent no status"
        for place, rates in ("log", log), ("link", link):
            case = f"idle_{streams}_streams_{place}_bytes_per_s"
            ours[case], theirs[case] = round(rates[site], 1), round(rates[baseline], 1)
    return ours, theirs


def main() -> None:
    options = harness.arguments(__doc__, repeats=4).parse_args()
    os.environ.pop("ORDERWIRE_ADDRESS", None)
    runs: dict[bool, list[dict[str, float]]] = {True: [], False: []}
    for number in range(options.repeats):
        for has_status in (True, False) if number % 2 else (False, True):
            runs[has_status].append(writers(has_status=has_status))
    ours, theirs = (
        {case: round(statistics.median(run[case] for run in found)) for case in found[0]}
        for found in runs.values()
    )
    our_idle, their_idle = idle(LONG_IDLE_FACTOR * IDLE_S * (1 if options.quick else 4))
    harness.report(
        "status",
        ours=ours | our_idle,
        rivals=theirs | their_idle,
        ratios={case: round(ours[case] / theirs[case], 3) for case in ours},
        repeats=options.repeats,
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
