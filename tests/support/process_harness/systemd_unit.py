"""Runs the command of the packaged systemd unit under its restrictions. Needs root."""

import configparser
import os
import subprocess
import sys
from pathlib import Path

from bridge_harness.processes import program
from polling import DEADLINE_S
from snippets import ROOT

TEMPLATE = ROOT / "src/orderwire/cli/init/systemd/orderwire@.service"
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


def service_settings(name, folder):
    """Return the section `Service` of `orderwire@NAME`, with its drop-in files."""
    unit = configparser.ConfigParser(interpolation=None)
    for path in (TEMPLATE, *sorted(TEMPLATE.parent.glob(f"orderwire@{name}.service.d/*.conf"))):
        unit.read_string(relocated(path.read_text().replace("%i", name), folder))
    return unit["Service"]


class Unit:
    """`orderwire@NAME`, whose file is `folder/NAME.toml`. `variables` stand for `Environment=`."""

    def __init__(self, stack, folder, name, **variables):
        service = service_settings(name, folder)
        self.state = folder / service["StateDirectory"]
        self.journal = folder / f"{name}.journal"
        private = folder / f"{name}-tmp"
        folders = {"STATE_DIRECTORY": self.state, "HOME": folder / "home", "TMPDIR": private}
        for each in folders.values():
            each.mkdir(parents=True, exist_ok=True)
        env = folders | {"PATH": os.environ["PATH"], "ORDERWIRE_RUNTIME_DIR": private} | variables
        sandbox = program("unshare"), "--mount", "--propagation=private", "sh", "-ec", SANDBOX
        command = [*sandbox, *service["ExecStart"].split()]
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
        return self.process.wait(DEADLINE_S)
