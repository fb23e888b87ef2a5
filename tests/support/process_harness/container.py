"""A real systemd in a container with only a loopback interface. Needs root.

Its root file system is an overlay of this machine's, so it needs no image, and changes nothing
here. `/opt/orderwire` is an environment with the tests' own packages.
"""

import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
from bridge_harness.processes import program
from polling import DEADLINE_S, Poller
from snippets import ROOT

from orderwire.base.java import find_java

BOOT = """
mount -t tmpfs none "$0"
mkdir "$0/changes" "$0/work" "$0/system"
mount -t overlay none -o "lowerdir=/,upperdir=$0/changes,workdir=$0/work" "$0/system"
mount -t tmpfs none /run
mount -t tmpfs none /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
rm -rf "$0"/system/etc/systemd/system/* "$0/system/etc/orderwire" "$0/system/var/lib/orderwire"
rm -rf "$0/system/opt/orderwire"
exec systemd-nspawn --quiet --boot --register=no --keep-unit --private-network --console=pipe \
    --link-journal=no --directory="$0/system" "$@"
"""
INSTALL = r"""
userdel orderwire 2> /dev/null || true
{python} -m venv --without-pip /opt/orderwire
cd /opt/orderwire/lib/*/site-packages
printf '/opt/parts/src\n/opt/parts/site\n' > parts.pth
cd /usr/local/bin
printf '#!/bin/sh\nexec /opt/orderwire/bin/python -P -m orderwire "$@"\n' > orderwire
chmod +x orderwire
"""
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
until = Poller(interval_s=0.2).blocking


def _java_home():
    """Ask Java, because the program on the PATH may be a script."""
    command = find_java("the test")[0], "-XshowSettings:properties", "-version"
    properties = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    return re.search(r"java\.home = (.*)", properties)[1]


def _own_cgroup(stack):
    """Return a new cgroup, because each systemd manages all processes in its own."""

    def remove():
        until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        for folder, _, _ in cgroup.walk(top_down=False):
            folder.rmdir()

    mounts = (each for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2")
    parent = Path("/proc/self/cgroup").read_text().partition("0::/")[2].splitlines()[0]
    cgroup = Path(tempfile.mkdtemp(prefix="orderwire-", dir=Path(next(mounts).mountpoint, parent)))
    stack.callback(remove)
    return cgroup


class Container:
    def __init__(self, stack, folder):
        program("systemd-nspawn")
        parts = {"src": ROOT / "src", "site": sysconfig.get_path("purelib"), "java": _java_home()}
        parts["examples"] = ROOT / "examples"
        python = Path(sys.executable).resolve()
        if not python.is_relative_to("/usr"):  # it may be in a home folder, which services lack
            parts["python"] = prefix = Path(sys.base_prefix).resolve()
            python = "/opt/parts/python" / python.relative_to(prefix)
        binds = [f"--bind-ro={path}:/opt/parts/{name}" for name, path in parts.items()]
        (layers := folder / "layers").mkdir()
        joined = "sh", "-ec", 'echo 0 > "$0/cgroup.procs"; exec "$@"', _own_cgroup(stack)
        tied = "setpriv", "--pdeathsig=KILL"
        # systemd-nspawn looks for the cgroup of process 1, so it must be that process.
        apart = "unshare", "--cgroup", "--pid", "--kill-child", "--mount-proc"
        command = [*joined, *tied, *apart, "sh", "-ec", BOOT, layers]
        self._log = folder / "container.log"
        with self._log.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            environment = os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
            self._process = subprocess.Popen([*command, *binds], env=environment, **streams)
        stack.enter_context(self._process)
        stack.callback(self._process.kill)
        self._init = until(self._find_init)
        until(lambda: self.run("systemctl is-active multi-user.target", None).returncode == 0)
        self.run(INSTALL.format(python=python))

    def _find_init(self):
        assert self._process.poll() is None, self._log.read_text()
        children = psutil.Process(self._process.pid).children(recursive=True)
        with suppress(psutil.NoSuchProcess):  # a command of BOOT
            return next((each.pid for each in children if each.name() == "systemd"), None)

    def start(self, script):
        """Start a root shell in the container."""
        environment = {"PATH": _PATH, "JAVA_HOME": "/opt/parts/java", "LANG": "C.UTF-8"}
        command = "nsenter", f"--target={self._init}", "--all", "bash", "-ec", script
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, env=environment, text=True, **pipes)

    def run(self, script, status=0):
        with self.start(script) as shell:
            output, errors = shell.communicate(timeout=2 * DEADLINE_S)
        assert status in (None, shell.returncode), f"{script}\n{output}{errors}"
        return subprocess.CompletedProcess(script, shell.returncode, output, errors)
