"""The opening of the demo's report: the alarm's causes, and the timeline of gaps."""

from pathlib import Path

from matplotlib.figure import Figure

from orderwire.audit.pages.html import Headline, Section, Table
from orderwire.audit.pages.style import ALARM, GREY, INK, ORDERED, save, styled
from orderwire.base import NS_PER_S
from orderwire.demo.cell.incident import GAPS_PAGE, Incident, incident_failures


def incident_verdicts(incident: Incident) -> list[Headline]:
    """Return the cards that account for the cell's samples."""
    good = not incident_failures(incident)
    return [
        Headline(label="samples written", value=f"{sum(incident.shift.written.values()):,}"),
        Headline(label="rows in the table", value=f"{len(incident.rows):,}", good=good),
        Headline(label="erased on purpose", value=f"{incident.shift.destroyed:,}"),
        Headline(label="reported as lost", value=f"{incident.lost.total():,}", good=good),
    ]


def incident_sections(incident: Incident, folder: Path) -> list[Section]:
    """Return the two sections, and write their figure below the demo's folder."""
    shift = incident.shift
    chain = [
        [_seconds(incident, row.stamp_ns), row.source, row.text]
        for row in incident.recent_causes + incident.alarms
    ]
    totals = [
        [device, written, incident.stored[device], incident.lost[device]]
        for device, written in sorted(shift.written.items())
    ]
    return [
        Section(
            title="What led to the alarm?",
            text="A controller drives an arm, a monitor watches its motor, and a camera inspects"
            " parts. Each record names what its writer had read, so Spark's causal_past finds the"
            f" {len(incident.causes):,} of {len(incident.rows):,} rows that led to the alarm,"
            " without comparing clocks. The table shows them from the last command on.",
            svg=save(_temperature_figure(incident), folder / "figures", "alarm")[0],
            table=Table(["seconds", "device", "message"], chain),
        ),
        Section(
            title="Is anything missing?",
            text=f"The uplink was down for {(shift.restored_ns - shift.cut_ns) / NS_PER_S:.1f} s."
            f" The devices kept {shift.spooled:,} samples in their spools, and uploaded them"
            f" afterwards. The demo erased another {shift.destroyed:,} from the camera's spool."
            " The timeline is from the command orderwire lake gaps, which reads only the lake.",
            page=folder / GAPS_PAGE,
            table=Table(["device", "written", "rows", "reported as lost"], totals),
        ),
    ]


def _seconds(incident: Incident, time_ns: int) -> float:
    return (time_ns - incident.rows[0].stamp_ns) / NS_PER_S


def _temperature_figure(incident: Incident) -> Figure:
    others = [row for row in incident.rows if row not in incident.causes]
    with styled():
        figure = Figure(figsize=(10, 2.7))
        axes = figure.subplots()
        cut_s = _seconds(incident, incident.shift.cut_ns)
        restored_s = _seconds(incident, incident.shift.restored_ns)
        axes.axvspan(cut_s, restored_s, color=GREY, alpha=0.15, label="uplink down")
        for rows, colour, label in (
            (incident.causes, ORDERED, "led to the alarm"),
            (others, GREY, "later readings"),
        ):
            times = [_seconds(incident, row.stamp_ns) for row in rows if row.celsius is not None]
            values = [row.celsius for row in rows if row.celsius is not None]
            axes.plot(times, values, "o", markersize=4, color=colour, label=label)
        for row in incident.recent_causes[:1] + incident.alarms:
            colour = INK if row.alarm is None else ALARM
            axes.axvline(_seconds(incident, row.stamp_ns), color=colour, lw=1, label=row.text)
        axes.set(xlabel="seconds", ylabel="motor, °C")
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    return figure
