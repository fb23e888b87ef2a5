"""Fuzz the parsers with atheris, one process per target. Failing inputs are saved in --output."""

import argparse
import logging
import os
import subprocess
import sys
from pathlib import Path

from fuzzing import TARGETS, accepts, load


def fuzz(name, options):
    import atheris

    with atheris.instrument_imports(include=["orderwire"]):
        target = load(name)
    from orderwire._compiled import why_interpreted

    if options.compiled and why_interpreted():
        sys.exit(f"--compiled is impossible: {why_interpreted()}")
    logging.disable()
    corpus = options.output / name
    corpus.mkdir(parents=True, exist_ok=True)
    for index, seed in enumerate(target.seeds()):
        (corpus / f"seed-{index}").write_bytes(seed)
    flags = [
        f"-runs={options.runs}",
        f"-rss_limit_mb={options.memory_mib}",
        f"-artifact_prefix={corpus}-",
        "-max_len=2048",
        "-timeout=60",
    ]
    inputs = [path.read_bytes() for path in sorted(corpus.iterdir())]

    def mutate(_, size_max, seed):
        """Without coverage, libFuzzer would discard the corpus."""
        data = inputs[seed % len(inputs)][:size_max]
        for _ in range(1 + seed // len(inputs) % 3):
            data = atheris.Mutate(data, size_max)
        return data

    atheris.Setup(
        [sys.argv[0], str(corpus), *flags],
        lambda data: accepts(target, data),
        **({"custom_mutator": mutate} if options.compiled else {}),
    )
    atheris.Fuzz()


def main():
    parser = argparse.ArgumentParser(prog="python -m fuzzing", description=__doc__)
    parser.add_argument("targets", nargs="*", default=TARGETS, help=", ".join(TARGETS))
    parser.add_argument("--runs", type=int, default=1_000_000)
    parser.add_argument("--memory-mib", type=int, default=512)
    parser.add_argument("--output", type=Path, default=Path("runs/fuzz"))
    parser.add_argument(
        "--compiled",
        action="store_true",
        help="run the C extensions; they give no coverage, so reuse an interpreted run's --output",
    )
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.targets) - set(TARGETS):
        parser.error(f"unknown targets {sorted(unknown)}; choose from {', '.join(TARGETS)}")
    if options.child:
        fuzz(options.child, options)
    options.output.mkdir(parents=True, exist_ok=True)
    failed = False
    environment = os.environ | {"ORDERWIRE_INTERPRETED": "" if options.compiled else "1"}
    for name in options.targets:
        log = options.output / f"{name}.log"
        command = [sys.executable, "-m", "fuzzing", *sys.argv[1:], f"--child={name}"]
        with log.open("w") as file:
            code = subprocess.run(command, stdout=file, stderr=file, env=environment).returncode
        result = f"FAILED, see {log}" if code else log.read_text(errors="replace").splitlines()[-1]
        print(f"{name}: {result}", flush=True)
        failed |= bool(code)
    sys.exit(failed)


main()
