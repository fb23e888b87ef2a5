"""The disruptions. Each checks what must hold while it lasts, and then ends."""

import itertools
import shutil
import signal
import sys
import time
from collections import defaultdict
from functools import partial
from random import Random

from broker_harness.persistent_topics import produce

from orderwire_lab.chaos.processes import suspended
from service_harness.logs import PORT
from service_harness.service import LATE, TILL, VISITOR, now

STALL_S, RUN_S = 0.8, 0.2
FLAP_S = 1.5
"""Longer than the failure-detection timeout."""


def pick(service, role, chance):
    if role == "relay's host":
        return service.relay_host()
    if role == "voter":
        return chance.choice([each for each in service.voters if each != service.relay_host()])
    return chance.choice(service.clients) if role == "clients" else role


def reachable(service):
    """The processes that always answer at `/readyz`."""
    return [each for name, each in service.running.items() if name != VISITOR]


def elsewhere(service, *hosts):
    return [each for each in service.all_hosts if each not in hosts]


# One member fails, and the others continue. These yield while the fault lasts.


def kill(service, name, how=signal.SIGKILL):
    service.stop(name, how=how)
    yield
    if name == LATE:
        service.copy_snapshot(service.voters[0], LATE)
    service.start(name)


def close(service, name):
    yield from kill(service, name, signal.SIGINT)


def freeze(service, name):
    with suspended(service.running[name].popen.pid):
        yield


def cut_off(service, name, *, sends=False, receives=False):
    host = service.hosts[name]
    if not sends:
        service.cut([host], elsewhere(service, host))
    if not receives:
        service.cut(elsewhere(service, host), [host])
    yield
    service.expect_unready([service.running[name]], f"while {name} was cut off")
    service.heal()


def break_link(service, name, seconds=0):
    """A voter loses its link to the relay's host, and both still reach all other hosts."""
    service.separate([service.hosts[name]], [service.hosts[service.relay_host()]])
    time.sleep(seconds)
    yield
    service.heal()


def stall(service, name, times=2):
    for _ in range(times):
        with suspended(service.running[name].popen.pid):
            time.sleep(STALL_S)
        time.sleep(RUN_S)
    yield


def flap(service, name, times=2):
    host = service.hosts[name]
    for _ in range(times):
        service.separate([host], elsewhere(service, host))
        time.sleep(FLAP_S)
        service.heal()
        time.sleep(RUN_S)
    yield


def disrupt_one(fault, role, service, chance):
    """Return the longest time that a command of the other members took, in milliseconds."""
    name = pick(service, role, chance)
    others = service.others(name, VISITOR)
    processes = {service.running[each].id for each in others}
    since = now()
    for _ in fault(service, name):
        service.expect_working(*others)
        ended = now()
    return max(service.history.durations_ms(processes, since, ended))


# Several fail.


def lose_one_and_restart_another(service, chance):
    """All voters that may be missing are dead, and one more restarts."""
    *dead, restarted = chance.sample(service.voters, len(service.voters) - service.majority + 1)
    service.stop(*dead)
    service.expect_working(*service.others(VISITOR))
    service.stop(restarted, how=chance.choice([signal.SIGINT, signal.SIGKILL]))
    service.expect_unready(reachable(service), "without a majority")
    service.start(restarted)
    if service.shape.directories:
        service.expect_working()
    service.restarts_stopped = not service.shape.directories
    service.start(*dead)


def cut_power(service, chance):
    """Every host stops at once. With directories, a majority of the voters returns first."""
    names = list(service.running)
    for host in service.all_hosts:
        service.cut([host], elsewhere(service, host))
    service.stop(*names)
    for server in service.servers:
        server.kill()
    service.heal()
    for server in service.servers:
        server.start()
    for server in service.servers:
        server.wait()
    first = chance.sample(service.voters, service.majority) if service.shape.directories else names
    service.start(*first)
    service.expect_working()
    service.start(*(name for name in names if name not in first))


def lose_log(service, chance):
    """The log's host loses power, and returns."""
    host = service.log.host
    service.separate([host], elsewhere(service, host))
    service.log.kill()
    service.expect_unready(reachable(service), "without the log")
    service.log.start()
    service.log.wait()
    service.heal()


def write_foreign_record(service, chance):
    """A Kafka producer appends a valid command, which no client may ever see."""
    with service.log.host.entered():
        produce(service.log.address, "store", [{"value": b'{"key": "k0", "value": "foreign"}'}])
    service.foreign_records += 1


def has_stopped(process):
    return "the replica of 'store' has stopped: MembershipLostError" in process.log.read_text()


def replace_frozen_voters(service, chance, *, hidden=False):
    """A majority freezes, the operator replaces it on other hosts, and then it wakes.

    If the replacements are `hidden`, the former voters reach only each other and the log.
    """
    names = chance.sample(service.voters, service.majority)
    former = [service.running.pop(name) for name in names]
    hosts = [each.host for each in former]
    for process in former:
        process.signal(signal.SIGSTOP)
    if hidden:
        service.separate(hosts, elsewhere(service, *hosts, service.log.host))
        service.cut(hosts, [service.log.host], f"th dport != {PORT}")
        service.cut([service.log.host], hosts, f"th sport != {PORT}")
    service.expect_unready(reachable(service), "without a majority")
    service.hosts.update(zip(names, service.spare_hosts, strict=True))
    service.spare_hosts = hosts
    service.restarts_stopped = True
    survivor = chance.choice([each for each in service.voters if each not in names])
    for name in names:
        service.copy_snapshot(survivor, name)
    if service.shape.directories:
        service.found_again(survivor)
    service.start(*names)
    service.expect_working()

    woken = now()
    for process in former:
        process.signal(signal.SIGCONT)
    if service.expect(lambda: all(map(has_stopped, former)), "a replaced voter has not stopped"):
        service.expect_unready(former, "at a replaced voter")
    if any(service.history.has_confirmed(each.id, woken) for each in former):
        service.problems.append("a replaced voter confirmed a command")
    service.expect_working()
    for process in former:
        process.signal(signal.SIGKILL)
        process.popen.wait()
        shutil.rmtree(process.plan.folder)
    service.heal()


def _one(fault, role, **options):
    return partial(disrupt_one, partial(fault, **options), role)


DISRUPTIONS = {
    "kill: relay's host": _one(kill, "relay's host"),
    "replace frozen voters": replace_frozen_voters,
    "foreign record": write_foreign_record,
    "broken link: voter": _one(break_link, "voter"),
    "kill: clients": _one(kill, "clients"),
    "one dead, one restarted": lose_one_and_restart_another,
    "stall: client": _one(stall, TILL),
    "power cut": cut_power,
    "deaf: relay's host": _one(cut_off, "relay's host", sends=True),
    "log's host lost": lose_log,
    "flap: client": _one(flap, TILL),
    "freeze: voter": _one(freeze, "voter"),
    "replace frozen voters, hidden": partial(replace_frozen_voters, hidden=True),
    "kill: late replica": _one(kill, LATE),
    "mute: voter": _one(cut_off, "voter", receives=True),
    "close: relay's host": _one(close, "relay's host"),
    "cut off: relay's host": _one(cut_off, "relay's host"),
    "close: clients": _one(close, "clients"),
    "freeze: relay's host": _one(freeze, "relay's host"),
    "kill: voter": _one(kill, "voter"),
    "cut off: client": _one(cut_off, TILL),
    "deaf: voter": _one(cut_off, "voter", sends=True),
    "freeze: late replica": _one(freeze, LATE),
    "mute: relay's host": _one(cut_off, "relay's host", receives=True),
    "cut off: voter": _one(cut_off, "voter"),
}
LASTING = {"broken link for 20 s: voter": _one(break_link, "voter", seconds=20)}
"""After 10 s, the heartbeats of a broken link pass through the server's tunnel."""
MAJORITY_LOST = [
    "replace frozen voters",
    "one dead, one restarted",
    "power cut",
    "replace frozen voters, hidden",
]
"""The disruptions whose course depends on whether the voters have directories."""


def rounds(count):
    return list(itertools.islice(itertools.cycle(DISRUPTIONS), count))


def play(service, names, seed=0):
    """Play these disruptions. Return the others' pauses in milliseconds, by disruption."""
    chance, pauses = Random(seed), defaultdict(list)
    for name in names:
        began, known = time.monotonic(), len(service.problems)
        print(time.strftime("%X"), name, end="", file=sys.stderr, flush=True)
        pause_ms = (DISRUPTIONS | LASTING)[name](service, chance)
        service.expect_working()
        service.restarts_stopped = False
        if pause_ms is not None:
            pauses[name].append(pause_ms)
        service.problems[known:] = [f"{name}: {each}" for each in service.problems[known:]]
        print(f": {time.monotonic() - began:.1f} s", *service.problems[known:], file=sys.stderr)
    return pauses
