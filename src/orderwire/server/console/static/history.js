// The results of the Tables page: a chart per column or tag, and the gaps.
import { badge, card, count, duration, empty, grid, h } from "./elements.js";
import { timeAxis, unambiguous } from "./localtime.js";
import { colour, drawLines } from "./plot.js";

const MARKERS_MAX = 120;
const COLOURS = 8;
const BREAK_SPACINGS = 4;
const GAP_TONES = { lost: "bad", dead_letter: "bad", duplicate: "bad", unknown: "warn", pending: "", startup: "" };
const number = (value) => value?.toLocaleString("en", Math.abs(value) < 1e5 ? { maximumSignificantDigits: 5 } : { maximumFractionDigits: 0 }) ?? "–";
const total = (values) => values.reduce((sum, value) => sum + value, 0);
const percent = (share) => `${(100 * share).toLocaleString("en", { maximumFractionDigits: 1 })} %`;
const toneOf = (index) => `series-${Math.min(index, COLOURS - 1)}`;

/** Split a series' indexes where it has no value, or without held values, where it pauses for unusually long. */
function runs({ times_ms: times, held_ms: held }, interval) {
  const spacings = times.slice(1).map((time, at) => time - times[at]);
  const usual = [...spacings].sort((a, b) => a - b)[Math.floor((spacings.length - 1) / 2)];
  const continues = (at) => (held ? spacings[at - 1] === interval && held[at - 1] > 0 : spacings[at - 1] <= BREAK_SPACINGS * usual);
  const found = [];
  times.forEach((_, at) => (at && continues(at) ? found.at(-1).push(at) : found.push([at])));
  return found;
}

/** Return a band from the minimum to the maximum, and a line of the means. Held values form steps. */
function numberTraces(series, index, interval, bounds) {
  const tone = colour(toneOf(index));
  function points(at, _, run) {
    const [from, to] = bounds(series.times_ms[at]);
    return (series.held_ms?.[at] && run.length > 1 ? [from, to] : [(from + to - 1) / 2]).map((x) => ({ x, at }));
  }
  const parts = runs(series, interval).map((run) => run.flatMap(points));
  const joined = (values) => parts.flatMap((run) => [...values(run), null]);
  const marked = (run) => run.length === 1 || (!series.held_ms && series.times_ms.length <= MARKERS_MAX);
  return [{
    x: joined((run) => [...run, ...run.toReversed()].map(({ x }) => x)),
    y: joined((run) => [...run.map(({ at }) => series.max[at]), ...run.toReversed().map(({ at }) => series.min[at])]),
    mode: "lines",
    fill: "toself",
    fillcolor: tone,
    opacity: 0.22,
    line: { width: 1, color: tone },
    hoverinfo: "skip",
  }, {
    x: joined((run) => run.map(({ x }) => x)),
    y: joined((run) => run.map(({ at }) => series.mean[at])),
    customdata: joined((run) => run.map(({ at }) => [series.min[at], series.max[at], series.count[at], unambiguous(series.times_ms[at])])),
    mode: parts.some(marked) ? "lines+markers" : "lines",
    marker: { size: joined((run) => run.map(() => (marked(run) ? 4 : 0))), opacity: 1, line: { width: 0 } },
    line: { width: 1.5, color: tone },
    hovertemplate: "From %{customdata[3]}<br>Maximum %{customdata[1]:.5~g}<br>Mean %{y:.5~g}<br>Minimum %{customdata[0]:.5~g}<br>Values %{customdata[2]:,}<extra></extra>",
  }];
}

/** Return bars with a state's share of each interval. */
function stateTrace({ times_ms, held_ms }, index, bounds) {
  const width = times_ms.map(bounds).map(([from, to]) => to - from);
  return {
    type: "bar",
    x: times_ms.map((time) => bounds(time)[0]),
    y: held_ms.map((held, at) => held / width[at]),
    width,
    offset: 0,
    marker: { color: colour(toneOf(index)) },
    customdata: times_ms.map(unambiguous),
    hovertemplate: "From %{customdata}<br>%{y:.1~%} of the time<extra></extra>",
  };
}

function key(name, index) {
  const entry = h("span", {}, name);
  entry.style.setProperty("--tone", `var(--${toneOf(index)})`);
  return h("span", { class: "key" }, entry);
}

function numberFigures(subject, names, all, span) {
  function row(series, index) {
    const held = total(series.held_ms ?? []);
    const values = total(series.count);
    const weight = (at) => (held ? series.held_ms[at] / held : series.count[at] / values);
    const overall = series.mean.length && {
      min: Math.min(...series.min),
      mean: total(series.mean.map((mean, at) => mean * weight(at))),
      max: Math.max(...series.max),
    };
    return { name: key(names[index], index), values, known: held / span, ...overall };
  }
  return grid([
    [subject, "name", null, "name"],
    ["Minimum", "min", number, "number"],
    ["Mean", "mean", number, "number"],
    ["Maximum", "max", number, "number"],
    ["Values", "values", count, "number"],
    ...(all[0].held_ms ? [["Time covered", "known", percent, "number"]] : []),
  ], all.map(row));
}

function stateFigures(states, span) {
  const name = (text) => text || h("i", {}, text == null ? "other texts" : "empty");
  const clock = (seconds) => `${Math.floor(seconds / 3600)}:${new Date(seconds * 1000).toISOString().slice(14, 19)}`;
  return grid([
    ["State", "name", null, "name"],
    ["Time (h:min:s)", "held", (ms) => clock(Math.round(ms / 1000)), "number"],
    ["Share", "held", (ms) => percent(ms / span), "number"],
    ["Values", "values", count, "number"],
  ], states.map((state, index) => ({ name: key(name(state.text), index), held: total(state.held_ms), values: state.count })));
}

/** A card with the series of one column or tag. `zoom(start, end)` is called when the user drags over it. */
export function historyChart({ heading, controls, subject, names, series, interval_ms, start, end, zoom }) {
  const bounds = (time) => [Math.max(time, start), Math.min(time + interval_ms, end)];
  const states = series[0].states ?? [];
  const hasNumbers = series.some((each) => each.mean.length);
  const plot = h("div", { class: hasNumbers ? "series" : "series states" });
  let shades = [];
  let listens = false;
  function draw() {
    if (!plot.clientWidth) return;
    const tone = colour("bad");
    const shade = ([x0, x1]) => ({ type: "rect", layer: "below", yref: "paper", y0: 0, y1: 1, x0, x1, fillcolor: tone, opacity: 0.18, line: { width: 2, color: tone } });
    const traces = hasNumbers
      ? series.flatMap((each, index) => numberTraces(each, index, interval_ms, bounds))
      : states.map((each, index) => stateTrace(each, index, bounds));
    drawLines(plot, traces, {
      height: plot.clientHeight,
      margin: { l: 56, r: 34, t: 16, b: 50 },
      showlegend: false,
      barmode: "stack",
      bargap: 0,
      xaxis: timeAxis(start, end, Math.floor(plot.clientWidth / 90)),
      hoverlabel: { bgcolor: colour("card"), font: { color: colour("text"), size: 12 } },
      yaxis: { fixedrange: true, ...(!hasNumbers && { range: [0, 1], tickformat: ".0%" }) },
      shapes: shades.map(shade),
    }, { doubleClick: false });
    if (listens) return;
    listens = true;
    plot.on("plotly_relayout", () => zoom(Math.floor(plot.layout.xaxis.range[0]), Math.ceil(plot.layout.xaxis.range[1])));
  }
  const observer = new ResizeObserver(draw);
  observer.observe(plot);
  const isWeighted = series.some((each) => each.held_ms?.some(Boolean));
  const shown = hasNumbers ? `Minimum, ${isWeighted ? "time-weighted " : ""}mean and maximum` : "Time in each state";
  const hasValues = hasNumbers || states.length > 0;
  const remark = hasValues && h("span", { class: "muted" }, `${shown} per ${duration(interval_ms / 1000)}`);
  const body = [
    hasValues ? plot : empty("No values", "This range has no value that can be drawn."),
    hasNumbers && numberFigures(subject, names, series, end - start),
    states.length > 0 && h("div", { class: hasNumbers && "undrawn" }, stateFigures(states, end - start)),
    hasNumbers && !series[0].held_ms && h("p", { class: "note" }, "These are the values of several devices. Choose devices for means that are weighted by time."),
  ];
  return {
    node: card(heading, [remark, controls], body),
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

export function gapList({ has_account, warnings, assumptions, gaps, total: found }) {
  const note = (...text) => h("p", { class: "note" }, text);
  const time = (open) => (ms) => (ms == null ? open : unambiguous(ms - (ms % 1000)));
  const columns = [
    ["Topic", "topic", (topic, row) => [topic, row.source && h("small", { class: "line" }, row.source)], "name"],
    ["From", "start_ms", time("unknown")],
    ["To", "end_ms", time("now")],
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
