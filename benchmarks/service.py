"""The reference service, the store of examples/kv_store, in network namespaces. Needs root.

rounds      All disruptions, spread over 3 and 5 voters and over Orderwire's broker and Apache
            Kafka, then without directories. Fails unless Porcupine and all other checks pass.
            Needs Go and Maven.
stall       The voters' median command while a client stalls for 0.8 s of every second.
idle        Packets per command, of all hosts, without idle clients and with --idle of them.
clients     The others' longest command when a client joins, is killed or flaps.
voters      The others' longest command when a voter is killed, frozen or cut off, or loses a link.
throughput  Confirmed commands per second, and their median time, against PySyncObj with its
            journal. Each of three voters submits. Needs `uv sync --group bench`.
"""

import itertools
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import harness
from peers.prerequisites import missing

sys.path.append(str(Path(__file__).parents[1] / "tests/support"))

from service_harness import faults
from service_harness.checks import finish
from service_harness.service import TILL, Shape, now, running_service, running_voters

PROBING = Shape(think_s=0.005)
"""Some command is nearly always in progress, so the longest one shows any pause."""
VOTER_FAULTS = list(itertools.product(("kill", "freeze", "cut off"), ("relay's host", "voter")))
PYSYNCOBJ = Path(__file__).parent / "peers/pysyncobj_store.py"


def measure(service, during):
    """Return the times of the voters' commands while a function runs, and the rate of all."""
    since = now()
    during()
    ended = now()
    service.wait_working(*service.voters)
    processes = {service.running[name].id for name in service.voters}
    durations = service.history.durations_ms(processes, since, ended)
    return durations, commands_per_s(service, since, ended)


def commands_per_s(service, since, until):
    confirmed = sum(since < (each.ended or 0) <= until for each in service.history.operations())
    return confirmed * 1e9 / (until - since)


def pauses_of(pauses):
    return {
        name: {"median_ms": round(statistics.median(each)), "longest_ms": round(max(each))}
        for name, each in sorted(pauses.items())
    }


def rounds(options, folders):
    shapes = [Shape(voters=count, log=log) for log in ("orderwire", "kafka") for count in (3, 5)]
    plans = [(shape, faults.rounds(options.rounds // len(shapes))) for shape in shapes]
    plans.append((Shape(directories=False), faults.MAJORITY_LOST))
    ours = {}
    for seed, (shape, names) in enumerate(plans, options.seed):
        with running_service(next(folders), shape, options.clients) as service:
            faults.play(service, names, seed)
            title = f"{shape.voters} voters{'' if shape.directories else ' without directories'}"
            ours[f"{title}, {shape.log}"] = {"rounds": len(names), **finish(service)}
    return {"ours": ours}


def stall(options, folders):
    medians = defaultdict(list)
    phases = {
        "undisturbed_ms": lambda: time.sleep(options.seconds),
        "stalling_ms": lambda: next(faults.stall(service, TILL, options.seconds)),
    }
    with running_voters(next(folders), PROBING) as service:
        service.add(TILL, think_s=0.1)
        # With few workers, few commands would begin during a pause, and the median would hide it.
        service.load(service.voters, workers=500, think_s=5)
        for _, (name, during) in itertools.product(range(options.repeats), phases.items()):
            service.wait_working()
            medians[name].append(statistics.median(measure(service, during)[0]))
    ours = {name: round(statistics.median(each), 2) for name, each in medians.items()}
    ratio = round(ours["stalling_ms"] / ours["undisturbed_ms"], 2)
    return {"ours": ours, "ratios": {"stalling / undisturbed": ratio}}


def idle(options, folders):
    """An idle client has had one command confirmed, and keeps its writer."""
    ours = {}
    with running_voters(next(folders), PROBING) as service:

        def packets_and_commands_per_s(workers):
            service.load(service.voters, workers, 0)
            time.sleep(1)
            since, before = now(), service.packets()
            time.sleep(options.seconds)
            ended, packets = now(), service.packets() - before
            return packets * 1e9 / (ended - since), commands_per_s(service, since, ended)

        for before, count in itertools.pairwise([0, 0, *options.idle]):
            service.add_writers(count - before, workers=0)
            time.sleep(options.seconds)  # the traffic of their joining ends
            packets, commands = packets_and_commands_per_s(workers=1)
            heartbeats, _ = packets_and_commands_per_s(workers=0)
            ours[f"{count} idle"] = {
                "commands_per_s": round(commands),
                "packets_per_s_without_commands": round(heartbeats),
                "packets_per_command": round(packets / commands, 1),
                "added_packets_per_command": round((packets - heartbeats) / commands, 1),
            }
    ratios = {
        f"{figure}: {name} / none": round(each[figure] / ours["0 idle"][figure], 2)
        for figure in ("packets_per_command", "added_packets_per_command")
        for name, each in list(ours.items())[1:]
    }
    return {"ours": ours, "ratios": ratios}


def clients(options, folders):
    def join():
        service.add(TILL, think_s=0.1)
        service.wait_working(TILL)

    def flap():
        next(faults.flap(service, TILL))
        service.wait_working(TILL)

    def kill():
        service.stop(TILL)
        time.sleep(faults.FLAP_S)

    phases = {"undisturbed": lambda: time.sleep(2), "join": join, "flap": flap, "kill": kill}
    pauses = defaultdict(list)
    with running_voters(next(folders), PROBING) as service:
        for _, (name, during) in itertools.product(range(options.repeats), phases.items()):
            pauses[name].append(max(measure(service, during)[0]))
    return {"ours": pauses_of(pauses)}


def voters(options, folders):
    with running_voters(next(folders), PROBING) as service:
        service.add(TILL)
        service.wait_working()
        names = [": ".join(each) for each in VOTER_FAULTS]
        pauses = faults.play(service, [*names * options.repeats, *faults.LASTING], options.seed)
    return {"ours": pauses_of(pauses) | {"problems": service.problems}}


def throughput(options, folders):
    if problem := missing("pysyncobj"):
        sys.exit(problem)
    shapes = {"orderwire": Shape()} | {
        f"pysyncobj {each}": Shape(program=(PYSYNCOBJ, each))
        for each in ("default", "tuned", "unbatched")
    }
    results = defaultdict(dict)
    for name, shape in shapes.items():
        with running_voters(next(folders), shape) as service:
            for workers in options.workers:
                service.load(service.voters, workers, 0)
                service.wait_working()
                time.sleep(0.5)
                durations, rate = measure(service, lambda: time.sleep(options.seconds))
                results[name][f"{3 * workers} at once"] = {
                    "commands_per_s": round(rate),
                    "median_ms": round(statistics.median(durations), 2),
                }
    ours = results.pop("orderwire")
    ratios = {
        f"{load}: {figure} / the best of PySyncObj": round(
            ours[load][figure] / best(each[load][figure] for each in results.values()), 2
        )
        for load in ours
        for figure, best in (("commands_per_s", max), ("median_ms", min))
    }
    return {"ours": ours, "rivals": results, "ratios": ratios}


def new_folders(parent):
    for number in itertools.count():
        (folder := Path(parent, str(number))).mkdir(parents=True)
        yield folder


def main() -> None:
    parts = {each.__name__: each for each in (rounds, stall, idle, clients, voters, throughput)}
    positive = harness.at_least(1)
    parser = harness.arguments(__doc__, repeats=3)
    parser.add_argument("part", nargs="?", choices=parts, default="rounds")
    parser.add_argument("--rounds", type=harness.at_least(4), default=100, help="in all")
    parser.add_argument("--clients", type=harness.at_least(5), default=10, help="in the rounds")
    parser.add_argument("--idle", type=positive, nargs="+", default=[25], help="ascending")
    parser.add_argument(
        "--workers",
        type=positive,
        nargs="+",
        default=[1, 20, 300],
        help="commands per voter at once",
    )
    parser.add_argument("--seconds", type=positive, default=3, help="of one measurement")
    parser.add_argument("--seed", type=int, default=0, help="selects the victims")
    parser.add_argument(
        "--keep", type=Path, help="keep the logs in this new folder, also on success"
    )
    options = parser.parse_args()
    if options.quick:
        vars(options).update(repeats=1, rounds=8, idle=[5], workers=[20], seconds=1)
    folder = options.keep or tempfile.mkdtemp(prefix="orderwire-service-")
    result = parts[options.part](options, new_folders(folder))
    harness.report(
        f"service {options.part}",
        **{"rivals": {}, "ratios": {}} | result,
        repeats=options.repeats,
        as_json=options.json,
    )
    if options.part == "rounds" and any(each["problems"] for each in result["ours"].values()):
        sys.exit(f"A check has failed. The logs are in {folder}.")
    if not options.keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
