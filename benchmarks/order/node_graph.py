"""What the node graph costs a DDS bridge's event loop and link. It needs no DDS.

python benchmarks/order/node_graph.py [SECONDS]

The robot has 25 nodes in four processes, 200 topics and 2,000 messages per second. Time is
simulated, in steps of 100 ms.
"""

import json
import random
import sys
import time
from collections import deque
from pathlib import Path
from types import SimpleNamespace

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from bridge_harness.discovered import BOND, Domain

from orderwire.recorder.dds import graph

NODES, TOPICS, STEPS_PER_S = 25, 200, 10
CHANGING_TOPICS, CHANGES_PER_STEP = 2_000, 10


def robot(domain: Domain) -> list[str]:
    """Add the nodes, and return their writers."""
    choice = random.Random(1)
    writers = []
    for number in range(NODES):
        node = number % 4, f"/node_{number}"
        domain.add(*node, "reads", "bond", BOND)
        domain.add(*node, "writes", "bond", BOND)
        for topic in range(number, TOPICS, NODES):
            writers.append(domain.add(*node, "writes", f"topic_{topic}", durable=topic % 20 == 1))
            domain.add(*node, "reads", f"topic_{choice.randrange(TOPICS)}")
    return writers


def change(domain: Domain, scenario: str, step: int, present: deque[str]) -> None:
    """Apply the discovery events of one step."""
    if scenario == "a tool per second" and step % STEPS_PER_S == 0:
        while present:
            domain.remove(present.pop())
        tool = 100 + step, f"/_ros2cli_{step}"
        present.append(domain.add(*tool, "writes", "rosout"))
        present.append(domain.add(*tool, "writes", "parameter_events"))
        present.append(domain.add(*tool, "reads", "topic_5"))
    if scenario == "changing topics":
        for number in range(step * CHANGES_PER_STEP, (step + 1) * CHANGES_PER_STEP):
            present.append(domain.add(1, "/node_1", "writes", f"item_{number}"))
            present.append(domain.add(2, "/node_2", "reads", f"item_{number}"))
        while len(present) > 2 * CHANGING_TOPICS:
            domain.remove(present.popleft())


def measure(scenario: str, unrecorded: list[str], seconds: int) -> dict[str, float]:
    """Return the costs of one scenario."""
    now_ns = 0
    clock = SimpleNamespace(monotonic=lambda: now_ns / 1e9, time_ns=lambda: now_ns)
    vars(graph)["time"] = clock
    domain = Domain(unrecorded, "fleet/r1/")
    schedules = {writer: graph.HeaderSchedule() for writer in robot(domain)}
    present: deque[str] = deque()
    costs_s = []
    size = 0
    for step in range(seconds * STEPS_PER_S):
        now_ns += 10**9 // STEPS_PER_S
        start_s = time.process_time()
        change(domain, scenario, step, present)
        domain.graph.expire(clock.monotonic())
        for writer, schedule in schedules.items():
            header = domain.graph.header(writer)
            if schedule.is_due(header, now_ns, 250):
                size += len(header)
        costs_s.append(time.process_time() - start_s)
    return {
        "cpu_percent": round(100 * sum(costs_s) / seconds, 2),
        "longest_step_ms": round(1_000 * max(costs_s), 1),
        "header_bytes_per_s": size // seconds,
    }


def main() -> None:
    """Print a line of JSON per scenario."""
    seconds = int(sys.argv[1]) if sys.argv[1:] else 60
    some = ["bond", *(f"topic_{number}" for number in range(0, TOPICS, 17))]
    for unrecorded in [], some:
        for scenario in "steady", "a tool per second", "changing topics":
            labels = {"scenario": scenario, "topics_without_rows": len(unrecorded)}
            print(json.dumps(labels | measure(scenario, unrecorded, seconds)), flush=True)


if __name__ == "__main__":
    main()
