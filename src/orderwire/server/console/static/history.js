// The charts of the Tables page: one card per column or tag.
import { card, count, duration, empty, h, note, number } from "./elements.js";
import { key, numberFigures, percent, seriesColour, stateColour, stateFigures, stateName, total } from "./figures.js";
import { timeAxis, toSecond, unambiguous } from "./localtime.js";
import { kept } from "./patch.js";
import { colour, drawLines, escaped } from "./plot.js";

const MARKERS_MAX = 120;
const BREAK_SPACINGS = 4;
/** This share of the span lies beyond each end of the axis, so that a reading at an end is drawn whole. */
const MARGIN = 0.015;
const HOVER = "%{customdata}<extra></extra>";
/** The kinds of shaded time, each with its name, colour and opacity. */
const SHADES = { unknown: ["No value", "muted", 0.14], later: ["Not yet known", "warn", 0.2], gap: ["Gap", "bad", 0.2] };
const BEHIND = { layer: "below", line: { width: 0 } };

/** Split a series' indexes where it has no value, or without held values, where it pauses for unusually long. */
function runs({ times_ms: times, held_ms: held }, interval) {
  const spacings = times.slice(1).map((time, at) => time - times[at]);
  const usual = [...spacings].sort((a, b) => a - b)[Math.floor((spacings.length - 1) / 2)];
  const continues = (at) => (held ? spacings[at - 1] === interval && held[at - 1] > 0 : spacings[at - 1] <= BREAK_SPACINGS * usual);
  const found = [];
  times.forEach((_, at) => (at && continues(at) ? found.at(-1).push(at) : found.push([at])));
  return found;
}

/** Return a band from the minimum to the maximum, a line of the means, and dots for a few readings. Held values form steps. */
function numberTraces(series, index, { interval, bounds }) {
  const tone = seriesColour(index);
  function points(at, _, run) {
    const [from, to] = bounds(series.times_ms[at]);
    return (series.held_ms?.[at] && run.length > 1 ? [from, to] : [(from + to - 1) / 2]).map((x) => ({ x, at }));
  }
  const parts = runs(series, interval).map((run) => run.flatMap(points));
  const joined = (values) => parts.flatMap((run) => [...values(run), null]);
  const readings = series.readings ?? [];
  const marked = (run) => !readings.length && (run.length === 1 || (!series.held_ms && series.times_ms.length <= MARKERS_MAX));
  const hovers = series.times_ms.map((time, at) => {
    const [max, mean, min] = [series.max[at], series.mean[at], series.min[at]].map((value, _, all) => number(value, all));
    return `From ${unambiguous(time)}<br>Maximum ${max}<br>Mean ${mean}<br>Minimum ${min}<br>Values ${count(series.count[at])}`;
  });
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
    customdata: joined((run) => run.map(({ at }) => hovers[at])),
    mode: parts.some(marked) ? "lines+markers" : "lines",
    marker: { size: joined((run) => run.map(() => (marked(run) ? 4 : 0))), opacity: 1, line: { width: 0 } },
    line: { width: 1.5, color: tone },
    hovertemplate: HOVER,
  }, {
    x: readings.map(([time]) => time),
    y: readings.map(([, value]) => value),
    customdata: readings.map(([time, value]) => `${unambiguous(time)}<br>${number(value)}`),
    mode: "markers",
    marker: { size: 6, color: tone },
    hovertemplate: HOVER,
  }];
}

/** Return bars with a state's share of each interval. */
function stateTrace({ text, times_ms, held_ms, shares }, { bounds }) {
  const width = times_ms.map(bounds).map(([from, to]) => to - from);
  const y = shares ?? held_ms.map((held, at) => held / width[at]);
  return {
    type: "bar",
    x: times_ms.map((time) => bounds(time)[0]),
    y,
    width,
    offset: 0,
    marker: { color: stateColour(text) },
    customdata: times_ms.map((time, at) => `${escaped(stateName(text))}<br>From ${unambiguous(time)}<br>${escaped(percent(y[at]))} of the ${shares ? "values" : "time"}`),
    hovertemplate: HOVER,
  };
}

/** Return the ranges of the intervals for which `lacks(held, width)` is true, given the time that these series held in them. */
function rangesWithout(series, lacks, { start, end, interval, bounds }) {
  const held = new Map();
  for (const { times_ms, held_ms } of series) times_ms.forEach((time, at) => held.set(time, (held.get(time) ?? 0) + held_ms[at]));
  const ranges = [];
  for (let time = start - (start % interval); time < end; time += interval) {
    const [from, to] = bounds(time);
    if (!lacks(held.get(time) ?? 0, to - from)) continue;
    if (ranges.at(-1)?.[1] === from) ranges.at(-1)[1] = to;
    else ranges.push([from, to]);
  }
  return ranges;
}

/** Return the parts of some ranges that lie outside another one. */
const outside = (ranges, [start, end]) => ranges.flatMap(([from, to]) => [[from, Math.min(to, start)], [Math.max(from, end), to]]).filter(([from, to]) => from < to);

/** Return a plot that lasts through refreshes, and follows the width of the page. */
function timePlot(kind, zoom) {
  const node = kept(h("div", { class: `series ${kind}` }));
  let figure = null;
  function draw() {
    if (!node.clientWidth) return;
    const { traces, shades, start, end } = figure;
    const shapes = Object.entries(SHADES).flatMap(([name, [, tone, opacity]]) => shades[name].map(([x0, x1]) => (
      { name, type: "rect", yref: "paper", y0: 0, y1: 1, x0, x1, fillcolor: colour(tone), opacity, line: { width: 2, color: colour(tone) }, ...(name === "unknown" && BEHIND) }
    )));
    const margin = (end - start) * MARGIN;
    const isNew = !node.layout;
    drawLines(node, traces, {
      height: node.clientHeight,
      margin: { l: 56, r: 34, t: 16, b: 50 },
      showlegend: false,
      barmode: "stack",
      bargap: 0,
      xaxis: { ...timeAxis(start, end, Math.floor(node.clientWidth / 90)), range: [start - margin, end + margin], ticklabelstandoff: 4 },
      hoverlabel: { bgcolor: colour("card"), font: { color: colour("text"), size: 12 } },
      yaxis: { fixedrange: true, ticklabelstandoff: 4, ...(kind === "states" && { range: [0, 1], tickformat: ".0%" }) },
      shapes,
    }, { doubleClick: false });
    if (isNew) node.on("plotly_relayout", () => zoom({ start: Math.floor(node.layout.xaxis.range[0]), end: Math.ceil(node.layout.xaxis.range[1]) }));
  }
  const observer = new ResizeObserver(draw);
  observer.observe(node);
  return {
    show(given) {
      if (JSON.stringify(given) !== JSON.stringify(figure)) requestAnimationFrame(draw); // once it is on the page
      figure = given;
      return node;
    },
    remove() {
      observer.disconnect();
      Plotly.purge(node);
    },
  };
}

/** Explain a series that has a value, but no reading in the range. */
function silence({ carried_ms, count: counts, states = [] }, name, start) {
  const isSilent = carried_ms != null && !total(counts) && !total(states.map((state) => state.count));
  return isSilent && note(`${name} has no reading in this range. Its value is that of ${toSecond(carried_ms)}, ${duration((start - carried_ms) / 1000)} before the range.`);
}

function chartCard({ id, heading, controls, subject, names, series, shades }, range, plot) {
  const { start, end, interval } = range;
  const isHeld = Boolean(series[0].held_ms);
  const hasNumbers = series.some((each) => each.mean.length);
  function figure(kind, name, traces, unknown) {
    const all = { unknown: [...shades.gap, ...shades.later].reduce(outside, unknown), ...shades };
    const legend = Object.entries(SHADES).map(([each, [text]]) => all[each].length > 0 && key(text, null, `block ${each}`));
    return [plot(JSON.stringify([id, kind, name]), kind).show({ traces, shades: all, start, end }), h("div", { class: "shades" }, legend)];
  }
  function numbers() {
    const traces = series.flatMap((each, index) => numberTraces(each, index, range));
    return [figure("numbers", "", traces, isHeld ? rangesWithout(series, (held) => !held, range) : []), numberFigures(subject, names, series, end - start)];
  }
  function states(each, index) {
    const unknown = isHeld ? rangesWithout(each.states, (held, width) => held < width - 0.001, range) : [];
    return [
      series.length > 1 && h("h3", {}, names[index]),
      !hasNumbers && figure("states", names[index], each.states.map((state) => stateTrace(state, range)), unknown),
      stateFigures(each, end - start),
    ];
  }
  const hasValues = hasNumbers || series.some((each) => each.states?.length);
  const shown = hasNumbers ? `Minimum, ${isHeld ? "time-weighted " : ""}mean and maximum` : `${isHeld ? "Time in" : "Share of"} each state`;
  const node = card(heading, [hasValues && h("span", { class: "muted" }, `${shown} per ${duration(interval / 1000)}`), controls],
    !hasValues && empty("No values", "This range has no value that can be drawn."),
    hasNumbers && numbers(),
    hasValues && series.map((each, index) => (!hasNumbers || each.states?.length > 0) && states(each, index)),
    series.map((each, index) => silence(each, series.length > 1 ? names[index] : `This ${subject.toLowerCase()}`, start)),
    hasValues && !isHeld && note("These are the values of several devices. Choose devices to weight the values by time."),
  );
  node.dataset.key = id;
  return node;
}

/** Return a function that makes the cards of some charts, and reuses their plots. `zoom(span)` is called when the user drags over one. */
export function chartCards(zoom) {
  let plots = new Map();
  return (charts, { start, end, interval } = {}) => {
    const unused = plots;
    plots = new Map();
    function plot(id, kind) {
      plots.set(id, unused.get(id) ?? timePlot(kind, zoom));
      unused.delete(id);
      return plots.get(id);
    }
    const bounds = (time) => [Math.max(time, start), Math.min(time + interval, end)];
    const cards = charts.map((chart) => chartCard(chart, { start, end, interval, bounds }, plot));
    unused.forEach((each) => each.remove());
    return cards;
  };
}
