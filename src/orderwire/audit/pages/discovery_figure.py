"""A figure of when each participant discovered each peer, and how long that took."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from numpy.typing import NDArray

from orderwire.audit.batch.discovery_audit import open_domain
from orderwire.audit.batch.source import TableSource, settings_of
from orderwire.audit.kernels.discovery_columns import DISCOVERY_NEEDED, discovery_columns_of
from orderwire.audit.kernels.discovery_facts import Facts
from orderwire.audit.kernels.discovery_share import share_kinds
from orderwire.audit.kernels.discovery_views import listings_of, right_spans
from orderwire.audit.kernels.lives import lined_up, lives_of
from orderwire.audit.kernels.survey import SURVEYED, survey
from orderwire.audit.pages.style import ALARM, GREY, INK, ORDERED, styled
from orderwire.base import NS_PER_MS

TITLE = "Share of peers discovered by each participant"
STEPS = 240
"""Time steps in the heat map of discovered peers."""
NAMES_MAX = 40
"""With more participants than this, the axis shows numbers instead of names."""
_SHADES = "Blues"


class KnownPeers(NamedTuple):
    """The peers that each participant knew over time. Times are in ms since the run began."""

    names: list[str]
    """One per participant, ordered by process number."""
    times_ms: NDArray[np.float64]
    """Shape (steps,)."""
    share: NDArray[np.float64]
    """Shape (participants, steps): the fraction of its live peers that a participant listed.

    NaN while the participant itself was not running.
    """
    latencies_ms: NDArray[np.float64]
    """Shape (participants, participants): the time for the row to discover the column.

    It runs from when both were up until the row first received the column's announcement (MAP), and
    is NaN if it never did.
    """
    boots_ms: list[list[float]]
    """Per participant, the start time of each incarnation."""
    ends_ms: list[list[float]]
    """The end time of each of those incarnations; NaN if it lasted until the end of the run."""


def known_of(
    trace: pa.Table,
    run_id: str,
    names: Mapping[int, str] | None = None,
    last_ms: float | None = None,
) -> KnownPeers | None:
    """Extract each participant's known peers from a trace; None if the run has no discovery.

    `names` labels processes; the rest are shown by number. The time axis ends at `last_ms`, by
    default shortly after the last discovery, start or exit.
    """
    source = TableSource(trace.filter(pa.compute.equal(trace.column("run_id"), run_id)))
    surveys = list(survey(source.batches(SURVEYED, None)).values())
    settings, _ = settings_of(source.starts(), run_id)
    again = lives_of(source.starts(), run_id)
    domain = open_domain(source, surveys[0], settings, lives=again) if surveys else None
    if domain is None or not len(domain.facts.lives):
        return None
    facts = domain.facts
    lives, listed = facts.lives, facts.incarnations.life
    table = lined_up(source.of_kinds(share_kinds(domain.assumed), DISCOVERY_NEEDED), again)
    right = right_spans(listings_of(discovery_columns_of(table), facts), facts)
    processes, row = np.unique(lives.process, return_inverse=True)
    ended = lives.end_ns[lives.end_ns < facts.end_ns]
    news = [int(times.max(initial=facts.first_ns)) for times in (right.from_ns, ended)]
    span = max(*news, int(lives.boot_ns.max())) - facts.first_ns
    last_ns = facts.first_ns + (span + span // 20 if last_ms is None else int(last_ms * NS_PER_MS))
    times_ns = facts.first_ns + np.arange(STEPS + 1) * max(1, last_ns - facts.first_ns) // STEPS
    there = _levels(len(processes), row, lives.boot_ns, lives.end_ns, times_ns)
    known = _levels(len(processes), row[right.life], right.from_ns, right.to_ns, times_ns)
    others = there.sum(axis=0) - there
    share = np.where(there > 0, np.minimum(known, others) / np.maximum(others, 1), np.nan)
    share[(there > 0) & (others == 0)] = 1.0
    latencies = np.full((len(processes), len(processes)), np.nan)
    together = np.maximum(lives.boot_ns[right.life], lives.boot_ns[listed[right.what]])
    # Assign the latest first, so that the earliest discovery overwrites the others.
    order = np.argsort(right.from_ns, kind="stable")[::-1]
    latencies[row[right.life[order]], row[listed[right.what[order]]]] = (
        right.from_ns[order] - together[order]
    ) / NS_PER_MS
    named = names or {}
    return KnownPeers(
        names=[named.get(process, str(process)) for process in processes.tolist()],
        times_ms=(times_ns - facts.first_ns) / NS_PER_MS,
        share=share,
        latencies_ms=latencies,
        boots_ms=_instants(facts, processes, lives.boot_ns),
        ends_ms=_instants(facts, processes, lives.end_ns),
    )


def _levels(
    count: int,
    row: NDArray[np.int64],
    from_ns: NDArray[np.int64],
    to_ns: NDArray[np.int64],
    times_ns: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return, per row and instant, how many of the row's half-open spans contain the instant."""
    steps = np.zeros((count, len(times_ns) + 1), np.int64)
    np.add.at(steps, (row, np.searchsorted(times_ns, from_ns)), 1)
    np.add.at(steps, (row, np.searchsorted(times_ns, to_ns)), -1)
    return np.cumsum(steps, axis=1)[:, :-1]


def discovery_figure(known: KnownPeers, title: str = TITLE) -> Figure:
    """Draw participants × time, coloured by the fraction of its peers that each listed.

    A second panel has a cell per pair: the time from when both were up until one discovered the
    other.
    """
    count = len(known.names)
    with styled():
        figure = Figure(figsize=(9.5, 1.7 + 0.16 * min(max(count, 10), 26)))
        time_axes, pair_axes = figure.subplots(
            1, 2, width_ratios=(2.1, 1), gridspec_kw={"wspace": 0.3}
        )
        _draw_shares(figure, time_axes, known)
        time_axes.set_title(title)
        _draw_latencies(figure, pair_axes, known)
    return figure


def _draw_shares(figure: Figure, axes: Axes, known: KnownPeers) -> None:
    count = len(known.names)
    extent = (float(known.times_ms[0]), float(known.times_ms[-1]), count - 0.5, -0.5)
    image = axes.imshow(
        known.share,
        aspect="auto",
        extent=extent,
        cmap=_SHADES,
        vmin=0,
        vmax=1,
        interpolation="nearest",
    )
    for row, (boots, ends) in enumerate(zip(known.boots_ms, known.ends_ms, strict=True)):
        axes.plot(boots, [row] * len(boots), "|", color=ORDERED, ms=5)
        gone = [end for end in ends if not np.isnan(end)]  # NaN: still running at the end.
        axes.plot(gone, [row] * len(gone), "x", color=ALARM, ms=4)
    axes.set_xlim(extent[:2])
    axes.set_xlabel("ms into the run  (| start, × exit)")
    axes.grid(visible=False)
    _label_rows(axes, known)
    bar = figure.colorbar(image, ax=axes, pad=0.01, fraction=0.04)
    bar.outline.set_visible(False)


def _draw_latencies(figure: Figure, axes: Axes, known: KnownPeers) -> None:
    shown = np.ma.masked_invalid(known.latencies_ms)
    image = axes.imshow(shown, cmap=_SHADES, interpolation="nearest", aspect="equal")
    for row, column in np.argwhere(np.isnan(known.latencies_ms)):
        if row != column and len(known.names) <= NAMES_MAX:
            axes.plot(column, row, "x", color=ALARM, ms=4)
    axes.set_title("ms until row discovered column", fontsize=9.5, fontweight="normal")
    axes.set_anchor("N")
    axes.grid(visible=False)
    for one in (axes.xaxis, axes.yaxis):
        one.set_major_locator(MaxNLocator(integer=True, nbins=8))
    axes.tick_params(colors=GREY)
    bar = figure.colorbar(image, ax=axes, pad=0.03, fraction=0.045)
    bar.outline.set_visible(False)


def _label_rows(axes: Axes, known: KnownPeers) -> None:
    if len(known.names) <= NAMES_MAX:
        axes.set_yticks(np.arange(len(known.names)), known.names, fontsize=8, color=INK)
    else:
        axes.set_ylabel("participant")


def _instants(
    facts: Facts, processes: NDArray[np.int64], times_ns: NDArray[np.int64]
) -> list[list[float]]:
    """Return each process's times in ms, NaN for those at the run's end."""
    shown = np.where(times_ns < facts.end_ns, (times_ns - facts.first_ns) / NS_PER_MS, np.nan)
    return [shown[facts.lives.process == process].tolist() for process in processes.tolist()]
