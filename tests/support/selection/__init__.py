"""Chooses the tests of a run by their measured costs. CONTRIBUTING.md describes the commands.

A run of `.ci/run` passes through these modules:

- `plugin` collects every case, and later runs the cases of one part.
- `planning` divides the cases among the parts. It reads `costs`, `rules` and `changes`.
- `workers` distributes a part over processes.
- `journal` records the outcome and the cost of each case.
- `__main__` has the commands that write the plan, report on it and refresh the costs.
"""
