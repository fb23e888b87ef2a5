"""The definition of an experiment: a TOML file that describes one figure."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from orderwire.base.parsing import UNREADABLE
from orderwire.base.text import decode_text
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire_lab.baselines.total.catalog import ALGORITHMS as TOTAL_ORDERS
from orderwire_lab.experiments.config import FAMILIES, AnyConfig
from orderwire_lab.experiments.discovery_config import PROTOCOLS
from orderwire_lab.experiments.replication_config import MODES

NAMED: Mapping[str, tuple[str, Iterable[str]]] = {
    "ordering": ("algorithm", ALGORITHMS),
    "discovery": ("protocol", PROTOCOLS),
    "replication": ("mode", MODES),
    "total-order": ("protocol", TOTAL_ORDERS),
}
"""Per family, the term for a series' `algorithm` in error messages, and its valid values."""


class Curve(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One curve: an algorithm with its settings."""

    label: str
    algorithm: str
    """An ordering algorithm, a discovery or total-order protocol, or a replication mode."""
    curve: str = ""
    """The name in the legend, by default `label`. Series with the same name share a colour."""
    set: dict[str, Any] = {}
    """Parameters that differ from the figure's."""
    follow: dict[str, str] = {}
    """Parameters that take the value of a parameter of the grid."""
    where: dict[str, list[Any]] = {}
    """The parameter values at which the series runs; empty: the whole grid."""


class RunSize(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The length of a run, and the number of repetitions."""

    messages: int = 0
    """Measured messages, over all processes. Like `warm_up`, only for the ordering family."""
    warm_up: int = 0
    seeds: int
    limit_s: float = 900.0
    """The timeout of one run, in seconds."""
    grid: dict[str, list[Any]] = {}
    """Overrides the values of these parameters in the experiment's `grid`."""
    also: list[dict[str, list[Any]]] | None = None
    """Replaces the experiment's `also`."""


class Panel(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One pair of axes."""

    measure: str = ""
    measures: list[str] = []
    """An alternative to `measure`: several measures of the same points, along the x-axis."""
    title: str = ""
    """Empty: the measure's description."""
    log_y: bool | None = None
    """None: use the picture's setting."""
    x: str = ""
    """The parameter on the x-axis; empty: the picture's."""
    x_label: str = ""
    at: dict[str, Any] = {}
    """Parameters that select the points; empty: all."""
    curves: list[str] = []
    """The labels of the series to draw; empty: all."""


class Picture(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The layout of the figure."""

    x: str
    """The parameter on the x-axes."""
    panels: list[str | Panel]
    """Each entry is a panel, or only the name of its measure."""
    x_label: str
    columns: int = 0
    """Panels per row; 0: all in one row."""
    even: bool = False
    """Whether the values on the x-axis are evenly spaced."""
    names: dict[str, str] = {}
    """Tick labels that replace values on an `even` axis."""
    log_x: bool = False
    log_y: bool = False

    def each(self) -> list[Panel]:
        """Return the panels, with the picture's x-axis settings as defaults."""
        panels = [Panel(measure=each) if isinstance(each, str) else each for each in self.panels]
        return [
            replace(panel, x=panel.x or self.x, x_label=panel.x_label or self.x_label)
            for panel in panels
        ]


class Claim(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A claim by a paper or by us, which is checked using only the measured results.

    * ratio: `measure` of `left` divided by that of `right` is in `least` … `most` at every point.
    * growth: `measure` of `left` grows as a power of x, with an exponent in `least` … `most`.
    * value: `measure` of `left` is in `least` … `most` at every point.
    """

    claim: str
    paper: str
    """The paper's statement or, for our own claims, the source of the number."""
    kind: Literal["ratio", "growth", "value"]
    measure: str
    left: str
    right: str = ""
    at: dict[str, Any] = {}
    """Parameters that select the points; empty: all."""
    least: float = 0.0
    most: float = float("inf")
    remark: str = ""


class Experiment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One figure."""

    name: str
    title: str
    paper: str
    family: Literal["ordering", "discovery", "replication", "total-order"] = "ordering"
    """What the series compare: ordering algorithms, protocols, or replication modes."""
    notes: list[str] = []
    """Notes on parameters and deviations from the paper, printed below the figure."""
    base: dict[str, Any] = {}
    grid: dict[str, list[Any]]
    """The values of each parameter. Every combination is run."""
    also: list[dict[str, list[Any]]] = []
    """Additional grids. A parameter that one omits takes its first value in `grid`."""
    full: RunSize
    quick: RunSize
    series: list[Curve]
    picture: Picture
    claims: list[Claim] = []

    def size(self, *, quick: bool) -> RunSize:
        """Return the size of the quick or the full version."""
        return self.quick if quick else self.full

    def points(self, *, quick: bool) -> Iterator[tuple[Curve, dict[str, Any], AnyConfig]]:
        """Yield the series, point and configuration for each series at each of its grid points."""
        size = self.size(quick=quick)
        grid = self.grid | size.grid
        first = {name: values[:1] for name, values in grid.items()}
        points: list[dict[str, Any]] = []
        for more in [grid, *(self.also if size.also is None else size.also)]:
            if strange := more.keys() - grid.keys():
                raise ValueError(f"the grid does not have {', '.join(sorted(strange))}")
            for values in product(*(first | more).values()):
                point = dict(zip(grid, values, strict=True))
                points += [point] if point not in points else []
        for point, series in product(points, self.series):
            if all(point.get(name) in some for name, some in series.where.items()):
                given = self.base | point | series.set
                given |= {name: point[of] for name, of in series.follow.items()}
                if self.family == "ordering":
                    given |= {"messages": size.messages, "warm_up": size.warm_up}
                given["algorithm"] = series.algorithm
                config: AnyConfig = msgspec.convert(given, FAMILIES[self.family])
                config.check()
                yield series, point, config


def read_experiment(data: bytes, called: str) -> Experiment:
    """Parse and validate an experiment. Raises ValueError with the reason."""
    text = decode_text(data, called, ValueError)
    try:
        experiment = msgspec.toml.decode(text, type=Experiment)
        ordering = experiment.family == "ordering"
        what, known = NAMED[experiment.family]
        for series in experiment.series:
            if series.algorithm not in known:
                raise ValueError(
                    f"{called}: series {series.label!r} names the {what} {series.algorithm!r}; "
                    f"expected one of {', '.join(known)}"
                )
        for size in (experiment.full, experiment.quick):
            if ordering != bool(size.messages):
                raise ValueError(
                    f"{called}: {size.messages} messages in a figure about {experiment.family}; "
                    "set messages for ordering experiments, and only for those"
                )
        labels = [series.label for series in experiment.series]
        if len(set(labels)) != len(labels):
            raise ValueError(f"{called}: two series have the same label")
        for claim in experiment.claims:
            for label in filter(None, (claim.left, claim.right)):
                if label not in labels:
                    raise ValueError(
                        f"{called}: claim {claim.claim!r} names the series {label!r}; expected "
                        f"one of {', '.join(labels)}"
                    )
            if (claim.kind == "ratio") != bool(claim.right):
                raise ValueError(
                    f"{called}: claim {claim.claim!r}: set right for a ratio, and only for a ratio"
                )
        for panel in experiment.picture.each():
            for label in panel.curves:
                if label not in labels:
                    raise ValueError(f"{called}: a panel names the series {label!r}")
            if bool(panel.measure) == bool(panel.measures):
                raise ValueError(f"{called}: a panel needs either a measure or several measures")
        for quick in (False, True):
            list(experiment.points(quick=quick))
    except UNREADABLE as error:
        raise ValueError(f"{called} is not a valid experiment: {error}") from None
    return experiment


def experiments() -> dict[str, Path]:
    """Return the files of all experiments by name."""
    return {path.stem: path for path in sorted(Path(__file__).parent.glob("figures/*.toml"))}


def find_experiment(name: str) -> Experiment:
    """Load an experiment by name or from a file path. Raises ValueError."""
    known = experiments()
    path = known.get(name) or Path(name)
    if path.suffix != ".toml" or not path.is_file():
        raise ValueError(
            f"no experiment {name!r}; expected one of {', '.join(known)}, or FILE.toml"
        )
    return read_experiment(path.read_bytes(), path.name)
