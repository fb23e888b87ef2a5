"""Runs an `orderwire` server as a child process."""

import json
import subprocess
import sys
from contextlib import contextmanager

from polling import DEADLINE_S


@contextmanager
def serving(*arguments):
    """Yield the JSON that the server prints when it is ready. It must then stop in order."""
    command = [sys.executable, "-m", "orderwire", *map(str, arguments), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            line = process.stdout.readline()
            assert line, f"`{arguments[0]}` has exited"
            yield json.loads(line)
        finally:
            process.terminate()
        assert process.wait(DEADLINE_S) == 0
