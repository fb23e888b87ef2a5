"""A program that runs statements through the Go driver that Grafana uses."""

import json
import shutil
import subprocess

from isolation import host_network
from snippets import ROOT


def go_client(folder):
    """Build the program. Return a function of an address and statements with their parameters."""
    assert shutil.which("go"), "go is missing: install Go 1.27 or newer"
    program = folder / "client"
    quickly = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-buildvcs=false"]
    with host_network():
        source = ROOT / "tests/broker/interop/clients/go_mysql"
        subprocess.run(["go", "build", *quickly, "-o", program], cwd=source, check=True)

    def run(address, statements):
        given = json.dumps(statements).encode()
        return json.loads(subprocess.check_output([program, address], input=given))

    return run
