"""Behaviour on other systems, imitated by removing what only Linux provides."""

import errno
import os
import socket
import ssl
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from broker_harness.cluster_client import Acked, read_all
from certificates import Authority
from polling import DEADLINE_S

from orderwire.net.datagram import datagram_bytes, open_socket
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network

EXAMPLES = Path(__file__).parents[3] / "examples"
WITHOUT_LINUX = """
import os, resource, select, socket, sys, time

for module, names in {
    os: "fdatasync posix_fadvise posix_fallocate pidfd_open sched_getaffinity O_DIRECT O_TMPFILE",
    resource: "prlimit",
    select: "epoll",
    socket: "MSG_MORE TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count  # what Python does without sched_getaffinity

def hide_linux_files(event, args):
    if event in ("open", "os.listdir") and str(args[0]).startswith(("/proc/", "/dev/shm")):
        # psutil has its own implementation for each system.
        if not sys._getframe(1).f_globals["__name__"].startswith("psutil"):
            raise FileNotFoundError(2, "No such file or directory", args[0])

sys.addaudithook(hide_linux_files)
"""
AS_WINDOWS = """
import socket, sys, click
del socket.CMSG_SPACE
sys.modules["fcntl"] = None
sys.platform = "win32"
"""
REFUSAL = "Orderwire does not support Windows; run it under WSL 2 or in a Linux container"


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=DEADLINE_S
    )


@pytest.fixture
def without_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove Linux-only names and files from every Python process that the test starts."""
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert python("-c", "import os; print(hasattr(os, 'fdatasync'))").stdout == "False\n"


@pytest.mark.usefixtures("without_linux")
@pytest.mark.parametrize("name", ["hello", "order_book"])
def test_participants_work_without_linux_calls(name: str) -> None:
    done = python(str(EXAMPLES / f"{name}.py"))
    assert (done.stdout, done.stderr) == ((EXAMPLES / f"{name}.out").read_text(), "")


@pytest.mark.usefixtures("without_linux")
def test_broker_stores_and_recovers_without_linux_calls(tmp_path: Path) -> None:
    with BrokerProcess.start(tmp_path / "data", "--flush=group", "--loop=asyncio") as broker:
        sent = Acked(broker.address, "t")
        sent.send(10)
        sent.flush()
        broker.kill()
    with BrokerProcess.start(tmp_path / "data", "--loop=asyncio") as broker:
        assert read_all(broker.address, "t", 10) == sent.at
        assert broker.stop() == 0


def test_linux_socket_options_are_not_used_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    udp, offload = open_socket(("127.0.0.1", 0))
    with udp:
        assert not offload
        assert datagram_bytes(udp.getsockname()) == 1_472


def test_rejected_buffer_size_is_reduced(monkeypatch: pytest.MonkeyPatch) -> None:
    granted = {}

    def setsockopt(_: socket.socket, level: int, option: int, size: int) -> None:
        if size > 1 << 20:
            raise OSError(errno.ENOBUFS, "No buffer space available")
        granted[option] = size

    monkeypatch.setattr(socket.socket, "setsockopt", setsockopt)
    open_socket(("127.0.0.1", 0), offload=False)[0].close()
    assert granted == {socket.SO_RCVBUF: 1 << 20, socket.SO_SNDBUF: 1 << 20}


@pytest.mark.parametrize("command", ["broker", "demo", "participant"])
def test_commands_refuse_windows_in_one_line(command: str) -> None:
    done = python("-c", AS_WINDOWS + "import orderwire.__main__", command)
    assert (done.returncode, done.stderr) == (1, f"Error: {REFUSAL}\n")


def test_library_refuses_windows() -> None:
    done = python("-c", AS_WINDOWS + "from orderwire import Participant")
    assert done.stderr.splitlines()[-1] == f"ImportError: {REFUSAL}"


def test_certificates_pass_the_strict_verification_of_newer_pythons(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "test")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(*authority.issue("server"))
    verifying = ssl.create_default_context(cafile=authority.ca)
    verifying.verify_flags |= ssl.VERIFY_X509_STRICT
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = verifying.wrap_bio(to_client, to_server, server_hostname="127.0.0.1")
    server = serving.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert client.getpeercert()["subject"] == ((("commonName", "server"),),)
