"""Rounds of faults. Each lasts until the other replicas deliver again, and is then repaired."""

import itertools
import signal
import sys
import time
from collections import defaultdict
from random import Random

from service_harness.service import CLIENTS, LATE, LOG_PORT, VOTERS, until

ROUNDS = (
    ("kill", "relay's host"),
    ("freeze", "voter"),
    ("kill unlogged", "client"),
    ("partition", "relay's host"),
    ("kill", "three clients"),
    ("freeze", "client"),
    ("close", "client"),
    ("freeze", "relay's host"),
    ("kill", "voter"),
    ("partition", "client"),
    ("kill", "late replica"),
    ("partition", "voter"),
    ("close", "relay's host"),
    ("kill", "client"),
    ("freeze", "late replica"),
    ("partition", "late replica"),
)


def _victims(service, fault, role, chance):
    _, host = service.view()
    return {
        "relay's host": [host],
        "voter": [chance.choice([each for each in VOTERS if each != host])],
        "late replica": [LATE],
        "client": [
            CLIENTS[0] if fault in ("partition", "kill unlogged") else chance.choice(CLIENTS)
        ],
        "three clients": chance.sample(CLIENTS, 3),
    }[role]


def _write_past_the_log(service, client):
    """Let a client have commands delivered that it cannot append."""
    service.wait_working(client)
    service.hosts[client].drop(f"tcp dport {LOG_PORT}")
    until(lambda: service.printed(client, "writing")[-1] != service.printed(client, "stored")[-1])
    service.wait_working(VOTERS[0])


def play(service, fault, role, chance):
    """Return the longest pause at the other replicas, until the repair begins."""
    victims = _victims(service, fault, role, chance)
    others = [each for each in service.replicas if each not in victims]
    process, host = service.running[victims[0]], service.hosts[victims[0]]
    if fault == "kill unlogged":
        _write_past_the_log(service, victims[0])
    since = time.time()
    if fault == "freeze":
        process.send_signal(signal.SIGSTOP)
    elif fault == "partition":
        host.drop()
    else:
        service.stop(*victims, how=signal.SIGINT if fault == "close" else signal.SIGKILL)
    until(lambda: not set(victims) & set(service.view()[0]), f"{victims} stay in the view")
    pause_s = service.pause_s(others, since)

    if fault == "freeze":
        process.send_signal(signal.SIGCONT)
    elif fault in ("partition", "kill unlogged"):
        host.restore()
    for name in set(victims) - set(service.running):
        if name in CLIENTS or (name != LATE and chance.random() < 0.5):
            service.start(name)
        else:
            service.start_from_snapshot(name, chance.choice(others))
    service.wait_working(*victims)
    return pause_s


def play_rounds(service, rounds, seed):
    """Return the pauses in seconds, by fault and victim."""
    chance, pauses = Random(seed), defaultdict(list)
    for fault, role in itertools.islice(itertools.cycle(ROUNDS), rounds):
        pauses[fault, role].append(play(service, fault, role, chance))
        print(
            f"{time.strftime('%X')} {fault} {role}: {pauses[fault, role][-1]:.2f} s",
            file=sys.stderr,
        )
    return pauses
