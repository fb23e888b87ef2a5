"""One run of the ordering workloads on the test network: at a steady rate, or saturated."""

import contextlib
import json
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from peers.order_analysis import analyse
from peers.order_audit import cross_check
from peers.prerequisites import JGROUPS_JAR, build
from peers.testbed import START_DELAY_S, Node, RunError, Testbed, address, start_together, testbed

from orderwire.net.security.authority import Authority

NODE = Path(__file__).with_name("order_node.py")
NATS_PORT = 4222
RELAY_PORT = 7_801
FLOOD_TIMEOUT_S = 60.0
COROSYNC_CONFIG = """totem {{
version: 2
cluster_name: bench
transport: udpu
crypto_cipher: none
crypto_hash: none
token: 1000
}}
system {{
state_dir: /run
sched_rr: no
move_to_root_cgroup: no
}}
logging {{
to_syslog: no
to_stderr: yes
}}
nodelist {{
{nodes}}}
"""
"""Corosync runs at normal priority, like the other systems; its default is real-time priority."""


def steady(
    system: str,
    *,
    members: int,
    loss_percent: float,
    seconds: float,
    interval_ms: float,
    drain_s: float,
    lifetime_ms: float,
    log_file: Path | None = None,
    tls: bool = False,
) -> dict[str, Any]:
    """Publish and reply under loss, then drain without loss. A failed run has an `error`."""
    extra = ("--lifetime-ms", lifetime_ms)
    try:
        with _group(system, members, seconds, interval_ms, *extra, tls=tls) as (bed, nodes):
            bed.set_loss(loss_percent)
            start_together(nodes)
            time.sleep(START_DELAY_S + seconds)
            bed.set_loss(0)
            time.sleep(drain_s)
            for node in nodes:
                node.send("end")
            logs = _outputs(bed, nodes)
            own = analyse(logs)
            return {**own, "audit": cross_check(logs, own, log_file or bed.folder / "log.csv")}
    except (RunError, ValueError) as error:
        return {"error": str(error)}


def flood(system: str, *, members: int, count: int, size: int, tls: bool = False) -> dict[str, Any]:
    """Let each member publish `count` messages at full speed. A failed run has an `error`."""
    extra = ("--flood", count, "--size", size)
    try:
        with _group(system, members, FLOOD_TIMEOUT_S, 0, *extra, tls=tls) as (bed, nodes):
            start_together(nodes)
            outputs = _outputs(bed, nodes)
    except RunError as error:
        return {"error": str(error)}
    orders = [each["order"] for each in outputs]
    elapsed_s = max(each["ended"] for each in outputs) - min(each["began"] for each in outputs)
    return {
        "messages_per_s": round(min(map(len, orders)) / elapsed_s, 1),
        "lost": sum(count * members - len(set(order)) for order in orders),
        "same_order": all(order == orders[0] for order in orders),
    }


@contextlib.contextmanager
def _group(
    system: str, members: int, seconds: float, interval_ms: float, *extra: object, tls: bool
) -> Iterator[tuple[Testbed, list[Node]]]:
    """Start the servers and members, and wait until all are ready."""
    program = [sys.executable, str(NODE)]
    if system.startswith("jgroups"):
        classes = build(["JGroupsNode.java"], ["javac", "-cp", JGROUPS_JAR, "JGroupsNode.java"])
        program = ["java", "-Xmx128m", "-cp", f"{JGROUPS_JAR}:{classes}", "JGroupsNode"]
    hub = address(members)
    with contextlib.ExitStack() as cleanup, testbed(members + 1) as bed:
        nats_tls, relay_tls = [], ["--insecure"]
        if tls:
            authority = Authority.create(bed.folder)
            for me in range(members):
                authority.issue(str(me))
            (cert, key), ca = authority.issue("hub", hosts=[hub]), authority.ca
            nats_tls = ["--tlsverify", f"--tlscert={cert}", f"--tlskey={key}", f"--tlscacert={ca}"]
            relay_tls = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca}"]
            extra += ("--keys", bed.folder)
        if system == "nats":
            server = ("nats-server", "-a", hub, "-p", NATS_PORT, *nats_tls)
            bed.start(members, *server).wait_listening(NATS_PORT)
        if system == "separate-relay":
            relay = ("-m", "orderwire", "channel", f"--listen={hub}:{RELAY_PORT}", *relay_tls)
            bed.start(members, sys.executable, *relay).wait_listening(RELAY_PORT)
        if system == "cpg":
            for daemon in _start_corosync(bed, members):
                cleanup.callback(_remove_shared_memory, daemon.process.pid)
        nodes = []
        for me in range(members):
            common = (
                me,
                members,
                seconds,
                interval_ms,
                address(me),
                hub,
                bed.folder / f"{me}.json",
            )
            nodes.append(bed.start(me, *program, *common, "--order", system, *extra))
        for node in nodes:
            node.expect("ready")
        yield bed, nodes


def _start_corosync(bed: Testbed, members: int) -> list[Node]:
    nodes = (f"node {{\nring0_addr: {address(me)}\nnodeid: {me + 1}\n}}\n" for me in range(members))
    config = bed.folder / "corosync.conf"
    config.write_text(COROSYNC_CONFIG.format(nodes="".join(nodes)))
    # Each daemon needs a private /run for its lock file.
    script = 'mount -t tmpfs tmpfs /run && exec corosync -f -c "$0"'
    command = ("unshare", "--mount", "--propagation=private", "sh", "-c", script, config)
    return [bed.start(me, *command) for me in range(members)]


def _remove_shared_memory(pid: int) -> None:
    """Remove the ring buffers that a killed Corosync daemon leaves behind."""
    for file in Path("/dev/shm").glob(f"qb-corosync-{pid}-*"):
        file.unlink()
    for folder in Path("/dev/shm").glob(f"qb-{pid}-*"):
        shutil.rmtree(folder)


def _outputs(bed: Testbed, nodes: list[Node]) -> list[Any]:
    for node in nodes:
        node.expect("done")
    return [json.loads((bed.folder / f"{me}.json").read_text()) for me in range(len(nodes))]
