"""The fleet guide's permanent settings and commands, moved into a folder and onto one host."""

import os
import re
import subprocess
import sys
from pathlib import Path

from polling import DEADLINE_S
from process_harness.systemd_unit import relocated
from snippets import ROOT, section, snippets


def commands(heading, folder, server="127.0.0.1"):
    """Save the files under a heading in `folder`, and return its shell blocks."""
    text = section("docs/guides/fleets.md", heading).replace("10.0.0.1", server)
    text = text.replace("/var/backups/orderwire", str(folder.parent))
    text = text.replace("/etc/prometheus", str(folder))
    blocks = snippets(relocated(text, folder))
    for each in blocks:
        if each.file:
            assert Path(each.file).parent == folder
            Path(each.file).write_text(each.code)
    return [each.code for each in blocks if not each.file]


def run(code):
    """Run a block in the clone, except its lines that need systemd, the user or an earlier `cd`."""
    code = re.sub("(?m)^(systemctl |chown |cd -).*", "", code)
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-ec", code], cwd=ROOT, env=env, check=True, timeout=DEADLINE_S)
