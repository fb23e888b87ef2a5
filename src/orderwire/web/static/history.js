// The results of the Tables page: a chart per column, and the gaps.
import { badge, card, count, duration, empty, grid, h } from "./elements.js";
import { utc } from "./message.js";
import { colour, drawLines } from "./plot.js";

const MARKERS_MAX = 120;
const BREAK_SPACINGS = 4;
const GAP_TONES = { lost: "bad", dead_letter: "bad", duplicate: "bad", unknown: "warn", pending: "", startup: "" };
const number = (value) => value?.toLocaleString("en", Math.abs(value) < 1e5 ? { maximumSignificantDigits: 5 } : { maximumFractionDigits: 0 }) ?? "–";
const total = (values) => values.reduce((sum, value) => sum + value, 0);

/** Split a series' indexes where it pauses for much longer than it usually does. */
function runs(times) {
  const spacings = times.slice(1).map((time, at) => time - times[at]);
  const usual = [...spacings].sort((a, b) => a - b)[Math.floor((spacings.length - 1) / 2)];
  const found = [];
  times.forEach((_, at) => (at && spacings[at - 1] <= BREAK_SPACINGS * usual ? found.at(-1).push(at) : found.push([at])));
  return found;
}

/** Return a band from the minimum to the maximum, and a line of the means. */
function traces(series, index, middle) {
  const tone = colour(`series-${index}`);
  const parts = runs(series.times_ms);
  const joined = (values) => parts.flatMap((run) => [...values(run), null]);
  const x = (at) => utc(middle(series.times_ms[at]));
  const marked = (run) => run.length === 1 || series.times_ms.length <= MARKERS_MAX;
  return [{
    x: joined((run) => [...run, ...run.toReversed()].map(x)),
    y: joined((run) => [...run.map((at) => series.max[at]), ...run.toReversed().map((at) => series.min[at])]),
    mode: "lines",
    fill: "toself",
    fillcolor: tone,
    opacity: 0.22,
    line: { width: 1, color: tone },
    hoverinfo: "skip",
  }, {
    x: joined((run) => run.map(x)),
    y: joined((run) => run.map((at) => series.mean[at])),
    customdata: joined((run) => run.map((at) => [series.min[at], series.max[at], series.count[at], utc(series.times_ms[at]).replace(".000", "")])),
    mode: "lines+markers",
    marker: { size: joined((run) => run.map(() => (marked(run) ? 4 : 0))), opacity: 1, line: { width: 0 } },
    line: { width: 1.5, color: tone },
    hovertemplate: "From %{customdata[3]}<br>Maximum %{customdata[1]:.5~g}<br>Mean %{y:.5~g}<br>Minimum %{customdata[0]:.5~g}<br>Values %{customdata[2]:,}<extra></extra>",
  }];
}

function figures(name, series, index) {
  const entry = h("span", {}, name);
  entry.style.setProperty("--tone", `var(--series-${index})`);
  const values = total(series.count);
  const overall = values && {
    min: Math.min(...series.min),
    mean: total(series.mean.map((mean, at) => mean * (series.count[at] / values))),
    max: Math.max(...series.max),
  };
  return { name: h("span", { class: "key" }, entry), values, ...overall };
}

/** A card with one column's series. `zoom(start, end)` is called when the user drags over it. */
export function historyChart({ column, names, series, interval_ms, start, end, zoom }) {
  const plot = h("div", { class: "series" });
  const middle = (time) => (Math.max(time, start) + Math.min(time + interval_ms - 1, end)) / 2;
  let shades = [];
  let listens = false;
  function draw() {
    if (!plot.clientWidth) return;
    const tone = colour("bad");
    const shade = ([from, to]) => ({ type: "rect", layer: "below", yref: "paper", y0: 0, y1: 1, x0: utc(from), x1: utc(to), fillcolor: tone, opacity: 0.18, line: { width: 2, color: tone } });
    drawLines(plot, series.flatMap((each, index) => traces(each, index, middle)), {
      height: 280,
      margin: { l: 56, r: 22, t: 16, b: 44 },
      showlegend: false,
      xaxis: { range: [utc(start), utc(end)], tickangle: 0, nticks: Math.floor(plot.clientWidth / 90) },
      hoverlabel: { bgcolor: colour("card"), font: { color: colour("text"), size: 12 } },
      yaxis: { fixedrange: true },
      shapes: shades.map(shade),
    }, { doubleClick: false });
    if (listens) return;
    listens = true;
    plot.on("plotly_relayout", () => zoom(...plot.layout.xaxis.range.map(parseUtc)));
  }
  const observer = new ResizeObserver(draw);
  observer.observe(plot);
  const columns = [
    ["Device", "name", null, "name"],
    ["Minimum", "min", number, "number"],
    ["Mean", "mean", number, "number"],
    ["Maximum", "max", number, "number"],
    ["Values", "values", count, "number"],
  ];
  const remark = h("span", { class: "muted" }, `Minimum, mean and maximum per ${duration(interval_ms / 1000)}`);
  const body = series.some((each) => each.count.length)
    ? [plot, grid(columns, series.map((each, index) => figures(names[index], each, index)))]
    : empty("No values", "These rows have no number in this column.");
  return {
    node: card(column, remark, body),
    shade(ranges) {
      shades = ranges;
      if (ranges.length) draw();
    },
    remove() {
      observer.disconnect();
      Plotly.purge(plot);
    },
  };
}

/** Return the milliseconds of a date or a time without a zone, in UTC. */
export const parseUtc = (text) => Date.parse(/[T ]\d\d:\d\d/.test(text) ? `${text.replace(" ", "T").replace(/Z$/, "")}Z` : text);

export function gapList({ has_account, warnings, assumptions, gaps, total: found }) {
  const note = (...text) => h("p", { class: "note" }, text);
  const time = (open) => (ms) => (ms == null ? open : utc(ms).slice(0, 19));
  const columns = [
    ["Topic", "topic", (topic, row) => [topic, row.source && h("small", { class: "line" }, row.source)], "name"],
    ["From (UTC)", "start_ms", time("unknown")],
    ["To (UTC)", "end_ms", time("now")],
    ["State", "state", (state, row) => [badge(state.replace("_", " "), GAP_TONES[state]), [row.reason, row.explanation].map((text) => text && h("small", { class: "line" }, text))]],
    ["Samples", "count", (n, row) => (n == null ? "unknown" : `${row.is_lower_bound ? "≥ " : ""}${count(n)}`), "number"],
  ];
  return [
    found > 0 && grid(columns, gaps),
    found > gaps.length && note(`The newest ${count(gaps.length)} of ${count(found)} gaps. `, h("code", {}, "orderwire lake gaps"), " lists all."),
    !found && note(has_account ? "No gaps are known in this range." : "The lake has no account of this table, so its gaps are unknown."),
    assumptions.map((text) => note(`Assumed: ${text}`)),
    warnings.map((text) => note(text)),
  ];
}
