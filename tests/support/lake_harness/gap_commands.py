"""`lake gaps` and `lake explain` on a `Plant`, with times in its recorders' seconds."""

import json

from click.testing import CliRunner

from lake_harness.recorders import at
from orderwire.cli.main import main


def run(*arguments, status=0):
    done = CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done


def window(start, end):
    return f"--start={at(start) // 10**6}", f"--end={at(end) // 10**6}"


def gaps(plant, *options, status):
    command = "lake", "gaps", f"--lake={plant.root}", "--json", *options
    return json.loads(run(*command, status=status).stdout)


def explain(plant, source, start, end, reason, status=0):
    options = f"--source={source}", *window(start, end), f"--reason={reason}", "--json"
    return run("lake", "explain", f"--lake={plant.root}", *options, status=status)
