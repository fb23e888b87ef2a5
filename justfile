# Optional shortcuts for https://just.systems. `just` alone lists the recipes.
set shell := ["bash", "-euo", "pipefail", "-c"]

pytest := "uv run pytest -q"

[private]
default:
    @just --list

# The cheapest tests: needs only Python and Java
test:
    {{pytest}}

# The tests that fit CI's budget; installs missing prerequisites
ci:
    .ci/run

# Every test function; resumes where it stopped
test-all:
    .ci/run all

# Every case, and the version matrices: run before a release
test-release:
    .ci/run release

# Format, lint, types, import contracts and the manual, in .venv: run before every commit
static:
    .ci/run check

# The big sweeps: 10,000 seeded runs per algorithm and the long audits
slow:
    SWEEP=1 {{pytest}} $(grep -rl --include "test_*.py" "^from sweeps " tests)

sim:
    {{pytest}} --cases all tests/lab/simulation tests/*/properties tests/messaging/causal/properties

interop:
    {{pytest}} --cases all tests/broker/interop

spark:
    {{pytest}} --cases all -m spark tests

# The figures of docs/benchmarks.md; needs root and an idle machine
bench:
    uv run --group bench python benchmarks/published.py

# The papers' figures in full, an hour or more on two cores; what is there is not run again
lab *names="s000-fig4 s000-fig5 s001-maxcb":
    uv run orderwire lab run {{names}}

# Write docs/papers/paper-to-code.md from docs/papers/*.toml
papers:
    uv run python docs/papers/build.py

# Generate the Kafka codec again from the message definitions
codec:
    uv run python -m orderwire_lab.codegen.generate

# Refresh the pins in pyproject.toml from what is installed now
pins:
    uv run --group docs python docs/pins.py

format:
    uv run ruff format
    uv run ruff check --fix
