"""Runs the command of the example systemd unit under its restrictions. Needs root."""

import configparser
import os
import subprocess
import sys
from pathlib import Path

from bridge_harness.processes import program
from snippets import ROOT

TEMPLATE = ROOT / "examples/systemd/orderwire@.service"
STOP_S = 90
SANDBOX = """
mount --bind "$STATE_DIRECTORY" "$STATE_DIRECTORY"
mount --bind "$TMPDIR" "$TMPDIR"
for path in / "$HOME" "$0"; do
    mount -o remount,bind,ro "$(findmnt -n -f -o TARGET -T "$path")"
done
cd "$STATE_DIRECTORY"
exec setpriv --no-new-privs --bounding-set=-all "$0" "$@"
"""
"""The unit's ProtectSystem, ProtectHome, PrivateTmp and NoNewPrivileges, in a mount namespace."""


def relocated(text, folder):
    """Move the manual's paths into a folder."""
    text = text.replace("/etc/orderwire", str(folder)).replace("/var/lib", str(folder))
    return text.replace("/opt/orderwire/bin", str(Path(sys.executable).parent))


class Unit:
    """`orderwire@NAME`, whose file is `folder/NAME.toml`."""

    def __init__(self, stack, folder, name):
        unit = configparser.ConfigParser(interpolation=None)
        unit.read_string(relocated(TEMPLATE.read_text().replace("%i", name), folder))
        self.state = folder / unit["Service"]["StateDirectory"]
        self.journal = folder / f"{name}.journal"
        private = folder / f"{name}-tmp"
        folders = {"STATE_DIRECTORY": self.state, "HOME": folder / "home", "TMPDIR": private}
        for each in folders.values():
            each.mkdir(parents=True, exist_ok=True)
        env = folders | {"PATH": os.environ["PATH"], "ORDERWIRE_RUNTIME_DIR": private}
        sandbox = program("unshare"), "--mount", "--propagation=private", "sh", "-ec", SANDBOX
        command = [*sandbox, *unit["Service"]["ExecStart"].split()]
        with self.journal.open("w") as output:
            self.process = subprocess.Popen(
                command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        stack.callback(lambda: print(self.journal.read_text()))
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        stack.callback(self.stop)

    def stop(self):
        """Send SIGTERM to the main process, and return its exit status."""
        self.process.terminate()
        return self.process.wait(STOP_S)
