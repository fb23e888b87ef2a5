"""Layout rules that the import contracts cannot state."""

import graphlib
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import grimp

from orderwire.messaging.causal.baselines.catalog import BASELINES
from orderwire.messaging.causal.core.catalog import ALGORITHMS, algorithm

ROOT = Path(__file__).parents[1]


def test_no_import_cycle_even_for_type_checking():
    graph = grimp.build_graph("orderwire", "orderwire_lab", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    order = list(graphlib.TopologicalSorter(imports).static_order())  # raises CycleError
    assert order.index("orderwire.broker.state") < order.index("orderwire.broker.node")


def test_no_two_classes_share_a_name():
    """The blocking API repeats the names of the classes that it wraps."""
    files = defaultdict(list)
    for path in (*ROOT.glob("src/**/*.py"), *ROOT.glob("lab/src/**/*.py")):
        if "generated" not in path.parts and path != ROOT / "src/orderwire/sync.py":
            for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(), re.MULTILINE):
                files[name].append(str(path.relative_to(ROOT)))
    assert {name: paths for name, paths in files.items() if len(paths) > 1} == {}


def test_the_catalog_lists_every_baseline():
    assert {name: ALGORITHMS[name] for name in ALGORITHMS if name in BASELINES} == BASELINES
    assert [entry.name for entry in ALGORITHMS.values()] == list(ALGORITHMS)


def test_a_participant_loads_a_baseline_only_when_it_names_one():
    program = """
import sys
import orderwire.cli.options.joining
from orderwire import DeltaCausal, Published, Topic, sync

with sync.Participant("a") as participant:
    participant.writer(Topic("t", order=DeltaCausal(lifetime_ms=250)))
    print("orderwire.messaging.causal.baselines" in sys.modules)
    participant.writer(Topic("u", order=Published(lifetime_ms=250, algorithm="yavatkar-mcp")))
    print("orderwire.messaging.causal.baselines" in sys.modules)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.split() == ["False", "True"]


def test_the_baselines_do_not_load_the_catalog_even_dynamically() -> None:
    program = """
import sys
import orderwire.messaging.causal.baselines.catalog

print("orderwire.messaging.causal.core.catalog" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"


def test_a_program_can_add_an_algorithm_to_the_catalog(monkeypatch):
    monkeypatch.setitem(ALGORITHMS, "own", ALGORITHMS["fifo"])
    assert algorithm("own") is algorithm("fifo")
