"""The folders that `orderwire init` writes, with the settings that their guides change."""

import json
import re
import subprocess
import sys
import tomllib

from broker_harness.monitoring import get
from polling import DEADLINE_S, Poller
from snippets import section, snippets

PLANT_GUIDE, FLEET_GUIDE = "docs/guides/plant.md", "docs/guides/fleets.md"


def orderwire(*arguments, check=True):
    """Run a command, which must succeed with `check`. Its output is captured."""
    command = [sys.executable, "-m", "orderwire", *map(str, arguments)]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert done.returncode == 0 or not check, done.stdout + done.stderr
    return done


def settings(file):
    return tomllib.loads(file.read_text())


def configure(file, changes):
    """Edit a file as its user would. A change to None removes a key."""
    text = file.read_text()
    for key, value in changes.items():
        line = "" if value is None else f"{key} = {json.dumps(value)}"
        pattern = f"(?m)^#?{re.escape(key)} = .*"
        text, found = re.subn(pattern, lambda _, line=line: line, text)
        text += "" if found else f"{line}\n"
    file.write_text(text)


def follow_guide(guide, file):
    for block in snippets(section(guide, "Change the settings")):
        if block.file == file.name:
            configure(file, tomllib.loads(block.code))


def use_state_directories(folder):
    """Move the data to where --systemd has it, below `folder`, so that a `Unit` can write it."""
    state = folder / "orderwire/up"
    changes = {
        "up.toml": {"data": str(state / "data")},
        "ingest.toml": {"lake": str(state / "lake")},
        "bridge.toml": {"spool": None},
    }
    for name in changes:
        if (folder / name).exists():
            configure(folder / name, changes[name])


def init_plant(folder, url, follows_guide=True):
    """Set up a plant in Berlin."""
    orderwire("init", "plant", folder, "--url", url, "--time-zone", "Europe/Berlin")
    if follows_guide:
        follow_guide(PLANT_GUIDE, folder / "bridge.toml")
        follow_guide(PLANT_GUIDE, folder / "ingest.toml")


def init_server(folder, host="127.0.0.1"):
    orderwire("init", "server", folder, "--host", host)
    follow_guide(FLEET_GUIDE, folder / "ingest.toml")


def add_robot(folder, server, prefix="fleet/r1", *options, domain=1):
    """Enrol a robot at a running server, with these options of `fleet enrol`, and set it up."""
    enrolment = server / f"{prefix.replace('/', '-')}.enrolment"
    orderwire("fleet", "enrol", prefix, enrolment, "--server", server, *options)
    orderwire("init", "robot", folder, "--enrolment", enrolment, "--dds-domain", domain)
    follow_guide(FLEET_GUIDE, folder / "bridge.toml")


def await_ready(file):
    """Wait for /readyz of the service with this settings file."""
    http = settings(file)["http"]
    Poller(interval_s=0.2).blocking(lambda: get(http, "/readyz")[0] == 200, f"{file} is not ready")
