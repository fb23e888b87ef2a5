"""Pauses of the reference service, the order book of examples/book_service, when members fail.

Three voters, a late replica and ten clients run in network namespaces, with tracing. Each round
kills, closes, freezes or cuts off a member. Its pause is the longest time without a command at any
other replica, from the fault until a view without that member works; shorter ones than 0.1 s count
as that. At the end, all books must equal a replay of the log, and the audit must be VALID. Needs
root.
"""

import statistics
import sys
import tempfile
from pathlib import Path

import harness

sys.path.append(str(Path(__file__).parents[1] / "tests/support"))

from service_harness.faults import ROUNDS, play_rounds
from service_harness.service import running_service


def main() -> None:
    parser = harness.arguments(__doc__, repeats=50)
    parser.add_argument(
        "--rate", type=float, default=40, help="commands per second, between flushes"
    )
    parser.add_argument("--seed", type=int, default=0, help="selects the victims")
    parser.add_argument("--keep", type=Path, help="keep the logs and the trace in this new folder")
    options = parser.parse_args()
    rounds = len(ROUNDS) if options.quick else options.repeats
    with tempfile.TemporaryDirectory() as scratch:
        folder = options.keep or Path(scratch, "service")
        folder.mkdir(parents=True)
        with running_service(folder, options.rate) as service:
            pauses = play_rounds(service, rounds, options.seed)
            counts = service.finish()
    ours = {
        f"{fault}: {role}": {
            "rounds": len(each),
            "median_s": round(statistics.median(each), 2),
            "longest_s": round(max(each), 2),
        }
        for (fault, role), each in sorted(pauses.items())
    }
    harness.report(
        "service", ours=ours | counts, rivals={}, ratios={}, repeats=rounds, as_json=options.json
    )


if __name__ == "__main__":
    main()
