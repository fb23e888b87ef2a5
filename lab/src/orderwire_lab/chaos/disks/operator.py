"""Runs `orderwire log repair` like an operator who knows which transactions were committed."""

import json
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from orderwire.server.service import ORDERWIRE
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.status import HEAL_SECONDS_MAX


class Repair(NamedTuple):
    """The options that decided transactions, and the command's output if it has failed."""

    decisions: list[str]
    failure: str | None


def repair(data: Path, topic: str, was_committed: Callable[[int], bool]) -> Repair:
    """Repair a topic, and decide each transaction in doubt by one of its offsets."""
    status, partitions = _run(data, topic, [])
    undecided = {each["name"]: each for one in partitions for each in one.get("undecided", ())}
    decisions = [
        f"--commit={name}" if was_committed(each["from"]) else f"--abort={name}"
        for name, each in undecided.items()
    ]
    if decisions:
        status, partitions = _run(data, topic, decisions)
    return Repair(decisions, json.dumps(partitions) if status else None)


def _run(data: Path, topic: str, options: Sequence[str]) -> tuple[int, list[dict[str, Any]]]:
    command = [
        *ORDERWIRE,
        "log",
        "repair",
        "--json",
        f"--data={data}",
        f"--topic={topic}",
        *options,
    ]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=HEAL_SECONDS_MAX, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise ChaosFailed(str(error)) from None
    if not done.stdout:
        raise ChaosFailed(f"`log repair {' '.join(options)}` failed: {done.stderr}")
    return done.returncode, json.loads(done.stdout)["partitions"]
