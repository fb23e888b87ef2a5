"""What each compared system needs, how to install it, and the build of its native node."""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from peers.testbed import RunError, testbed

NATIVE = Path(__file__).parent / "native"
JGROUPS_JAR = "/usr/share/java/jgroups.jar"
BUILD_TIMEOUT_S = 600
MODULES = {
    "dds": "cyclonedds",
    "zenoh": "zenoh",
    "iceoryx2": "iceoryx2",
    "zmq": "zmq",
    "nats": "nats",
    "pysyncobj": "pysyncobj",
}
"""System → its Python module, from the dependency group `bench`."""
_JGROUPS = {"javac": "default-jdk-headless", JGROUPS_JAR: "libjgroups-java"}
PROGRAMS = {
    "network": {"nsenter": "util-linux", "ip": "iproute2", "nft": "nftables", "ethtool": "ethtool"},
    "nats": {"nats-server": "nats-server"},
    "jetstream": {"nats-server": "nats-server"},
    "kafka": {"java": "default-jre-headless", "mvn": "maven"},
    "cpg": {"corosync": "corosync libcpg4"},
    "jgroups-fifo": _JGROUPS,
    "jgroups-seq": _JGROUPS,
}
"""System → program on PATH, or absolute path → the Debian packages that provide it."""


def missing(system: str, python: str = sys.executable) -> str | None:
    """Return what the system lacks and how to install it, or None if it can run."""
    problems = [
        f"{name} is not on PATH: add /usr/sbin"
        if shutil.which(name, path="/usr/sbin")
        else f"{name} not found: run `apt-get install {packages}`"
        for name, packages in PROGRAMS.get(system, {}).items()
        if not (Path(name).exists() if name.startswith("/") else shutil.which(name))
    ]
    if module := MODULES.get(system):
        probe = f"import importlib.util as u; raise SystemExit(not u.find_spec({module!r}))"
        if subprocess.run([python, "-c", probe], capture_output=True).returncode:
            problems.append(f"Python module {module} not found: run `uv sync --group bench`")
    return "; ".join(problems) or None


def missing_network() -> str | None:
    """Return why the test network cannot be created, or None if it can."""
    if problem := missing("network"):
        return problem
    try:
        with testbed(1):
            return None
    except RunError as error:
        return f"cannot create network namespaces: run as root ({error})"


def unavailable(systems: Iterable[str]) -> dict[str, str]:
    """Return the systems that cannot run on the test network, each with the reason."""
    network = missing_network()
    problems = {name: "; ".join(filter(None, (network, missing(name)))) for name in systems}
    return {name: problem for name, problem in problems.items() if problem}


def accept_harness(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--harness", metavar="FOLDER", help="ignored; the harness is built in")


def build(sources: Iterable[str], *commands: list[str]) -> Path:
    """Run the commands on copies of these files of `native/`; return the cached output folder."""
    files = {name: (NATIVE / name).read_bytes() for name in sources}
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    key = hashlib.sha256(repr((files, commands)).encode()).hexdigest()[:16]
    folder = cache / "orderwire" / "benchmarks" / key
    if folder.exists():
        return folder
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        for name, content in files.items():
            Path(scratch, name).write_bytes(content)
        for command in commands:
            done = subprocess.run(
                command, cwd=scratch, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S
            )
            if done.returncode:
                raise RunError(f"{command[0]} failed: {(done.stdout + done.stderr)[-800:]}")
        Path(scratch).rename(folder)
    return folder
