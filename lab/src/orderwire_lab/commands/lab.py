"""`orderwire lab`: run the papers' evaluations again, on Spark."""

import re
from pathlib import Path

import click

from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.spark import JSON, session
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, progress
from orderwire_lab.experiments.config import run_row
from orderwire_lab.experiments.experiment import Experiment, experiments, find_experiment
from orderwire_lab.experiments.runs import ROWS, Figure, plan, plot, run

_HOLDS = {True: "holds", False: "does not hold", None: "not checked"}
_quick = click.option("--quick", is_flag=True, help="Shorter runs, fewer points and seeds.")
_seeds = click.option(
    "--seeds", type=click.IntRange(min=1), help="Number of seeds per configuration."
)
_folder = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("runs/lab"),
    show_default=True,
    help="Directory for results and figures. Existing results are reused.",
)
_names = click.argument("names", nargs=-1, required=True, metavar="NAME…")


@click.group()
def command() -> None:
    """Reproduce the papers' evaluations, with one TOML file per figure.

    \b
    Example: orderwire lab run s000-fig4 --quick
             orderwire lab plot s000-fig4 --quick
    """


def _find(name: str) -> Experiment:
    try:
        return find_experiment(name)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


@command.command("list")
@JSON
def list_experiments(as_json: bool) -> None:
    """List the experiments.  Example: orderwire lab list"""
    titles = {name: _find(name).title for name in experiments()}
    if as_json:
        emit_json(titles)
        return
    width = max(map(len, titles)) + 2
    for name, title in titles.items():
        emit(f"{name:<{width}}{title}")


@command.command("run", cls=SectionedCommand)
@_names
@_quick
@_seeds
@_folder
@click.option(
    "--master",
    default="local[*,3]",
    show_default=True,
    help="Spark master URL. The default uses all cores and tries each task up to three times.",
)
@OVERWRITE
@JSON
def run_experiments(
    names: tuple[str, ...],
    quick: bool,
    seeds: int | None,
    folder: Path,
    master: str,
    as_json: bool,
    overwrite: bool = False,
) -> None:
    """Run or resume experiments, and write Parquet tables and figures.

    Exit status is 1 if a run fails. Claims that do not hold do not affect it.

    Example: orderwire lab run s000-fig4 s000-fig5 --quick
    """
    wanted = [(name, _find(name)) for name in names]
    for _, experiment in wanted:
        results = folder / experiment.name
        if not (results / ROWS).is_dir():  # so its tables and figures are not from an earlier run
            for stem in (experiment.name, f"{experiment.name}-quick"):
                for suffix in ("parquet", "svg", "png"):
                    check_output(results / f"{stem}.{suffix}", overwrite=overwrite)
    done = []
    with session("lab", master) as spark:
        for name, experiment in wanted:

            def report_progress(text: str, name: str = experiment.name) -> None:
                progress(f"{name}: {text}")

            done.append(
                run(
                    spark,
                    experiment,
                    folder,
                    quick=quick,
                    seeds=seeds,
                    called=name,
                    tell=report_progress,
                )
            )
    _show(done, names, as_json)


@command.command("plot")
@_names
@_quick
@_seeds
@_folder
@JSON
def plot_experiments(
    names: tuple[str, ...], quick: bool, seeds: int | None, folder: Path, as_json: bool
) -> None:
    """Plot figures from stored results, without Spark.

    Example: orderwire lab plot s000-fig4 --quick
    """
    done = [plot(_find(name), folder, quick=quick, seeds=seeds, called=name) for name in names]
    _show(done, names, as_json)


@command.command("replay")
@click.argument("name")
@click.option("--row", required=True, help="Name of the run, as shown in its replay command.")
@_quick
@_seeds
@_folder
def replay(name: str, row: str, quick: bool, seeds: int | None, folder: Path) -> None:
    """Repeat one run in this process, without a time limit, and print its measurements.

    Example: orderwire lab replay s000-fig4 --row 0123456789abcdef --quick
    """
    for each in plan(_find(name), folder, quick=quick, seeds=seeds):
        if each.row.name == row:
            emit_json(run_row(each.row))
            return
    raise click.UsageError(
        f"{name} has no run {row!r}; pass the same options as in the original run"
    )


def _show(done: list[Figure], names: tuple[str, ...], as_json: bool) -> None:
    if as_json:
        emit_json({"figures": done})
    else:
        for name, figure in zip(names, done, strict=True):
            title = _find(name).title
            emit(f"\n{figure.figure}: {title}{' (quick version)' if figure.quick else ''}")
            for judged in figure.claims:
                emit(f"  {_HOLDS[judged.holds]:<14}{judged.claim}")
                emit(f"{'':16}paper: {judged.paper}")
                emit(f"{'':16}ours:  {judged.ours}")
                emit(f"{'':16}why:   {judged.why}")
            for failed in figure.failed:
                emit(f"  {re.sub(r'[{}]', '', str(failed))}")
            for path in figure.files:
                emit(f"  {path}")
    if any(figure.failed for figure in done):
        raise SystemExit(EXIT_FAILED)
