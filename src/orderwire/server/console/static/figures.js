// The tables below a chart of the Tables page, and the colours that link their rows to it.
import { count, grid, h, number } from "./elements.js";
import { colour } from "./plot.js";

const COLOURS = 7;
const GOLDEN_ANGLE = 137.5;
const NAMED_STATES_MAX = 1000;
/** Opposite states have the first two colours, in whatever words a device reports them. */
const OPPOSITES = [/^(true|on|online|open|running)$/i, /^(false|off|offline|closed|stopped)$/i];
/** The other states in the order in which the console has shown them, so that each keeps its colour in every chart. */
const namedStates = [];

export const total = (values) => values.reduce((sum, value) => sum + value, 0);
export const seriesColour = (index) => (index < COLOURS ? colour(`series-${index}`) : `hsl(${Math.round(index * GOLDEN_ANGLE) % 360}, 45%, 50%)`);
export const stateName = (text) => (text == null ? "other texts" : text || "empty");

export function stateColour(text) {
  const fixed = OPPOSITES.findIndex((words) => words.test(text));
  if (fixed >= 0) return seriesColour(fixed);
  if (namedStates.length >= NAMED_STATES_MAX) namedStates.length = 0;
  if (!namedStates.includes(text)) namedStates.push(text);
  return seriesColour(OPPOSITES.length + namedStates.indexOf(text));
}

/** Only nothing is 0 %, and only everything is 100 %. */
export function percent(share) {
  const text = (100 * share).toLocaleString("en", { maximumFractionDigits: 1 });
  return `${text === "0" && share > 1e-12 ? "< 0.1" : text === "100" && share < 1 - 1e-12 ? "> 99.9" : text} %`;
}

export function key(name, tone, kind = "") {
  const entry = h("span", {}, name);
  if (tone) entry.style.setProperty("--tone", tone);
  return h("span", { class: `key ${kind}` }, entry);
}

export function numberFigures(subject, names, all, span) {
  function row(series, index) {
    const held = total(series.held_ms ?? []);
    const values = total(series.count);
    const weight = (at) => (held ? series.held_ms[at] / held : series.count[at] / values);
    const [min, max] = [Math.min(...series.min), Math.max(...series.max)];
    const sum = total(series.mean.map((mean, at) => mean * weight(at)));
    const overall = series.mean.length && { min, mean: Math.min(Math.max(sum, min), max), max }; // rounding must not change a constant
    return { name: key(names[index], seriesColour(index)), values, known: held / span, ...overall };
  }
  const rows = all.map(row);
  const figure = (value) => number(value, rows.flatMap(({ min, mean, max }) => [min, mean, max]));
  return grid([
    [subject, "name", null, "name"],
    ["Minimum", "min", figure, "number"],
    ["Mean", "mean", figure, "number"],
    ["Maximum", "max", figure, "number"],
    ["Values", "values", count, "number"],
    ...(all[0].held_ms ? [["Time covered", "known", percent, "number"]] : []),
  ], rows);
}

/** The rows add up to the whole span. The states of several devices together have no time, but only counts. */
export function stateFigures({ states, held_ms, count: counts, mean }, span) {
  const clock = (seconds) => `${Math.floor(seconds / 3600)}:${new Date(seconds * 1000).toISOString().slice(14, 19)}`;
  const name = (text) => (text ? text : h("i", {}, stateName(text)));
  const keyed = mean.length ? (text) => text : key; // beside numbers, states are not drawn
  const rows = states.map((state) => ({ name: keyed(name(state.text), stateColour(state.text), "block"), held: total(state.held_ms ?? []), values: state.count }));
  if (mean.length) rows.push({ name: h("i", {}, "a number"), held: total(held_ms), values: total(counts) });
  const unknown = span - total(rows.map(({ held }) => held));
  if (held_ms && unknown >= 1) rows.push({ name: keyed(h("i", {}, "unknown"), null, "block unknown"), held: unknown });
  const share = ({ held, values }) => (held_ms ? held / span : values / total(states.map((state) => state.count)));
  return grid([
    ["State", "name", null, "name"],
    ...(held_ms ? [["Time (h:min:s)", "held", (ms) => clock(Math.round(ms / 1000)), "number"]] : []),
    ["Share", null, (_, row) => percent(share(row)), "number"],
    ["Values", "values", count, "number"],
  ], rows);
}
