// The chart of a numeric field of stored messages.
import { card, count, empty, h, number, plain, query } from "./elements.js";
import { live, loadScript } from "./live.js";
import { utc } from "./message.js";
import { kept, patch } from "./patch.js";
import { colour, drawLines } from "./plot.js";
import { progress, search } from "./search.js";

const REFRESH_MS = 5000;
const MARKERS_MAX = 500;
const SERIES_MAX = 8;
const FIELDS_MAX = 500;

function join(older, newer) {
  const series = [...Map.groupBy([...older.series, ...newer.series], ({ topic }) => topic)].map(([topic, parts]) => {
    const points = parts.flatMap(({ times_ms, values }) => times_ms.map((time, at) => [time, values[at]])).sort(([a], [b]) => a - b);
    return { topic, times_ms: points.map(([time]) => time), values: points.map(([, value]) => value) };
  });
  return {
    series: series.slice(0, SERIES_MAX),
    omitted_topics: Math.max(older.omitted_topics, newer.omitted_topics, series.length - SERIES_MAX),
    messages: older.messages + newer.messages,
    without_number: older.without_number + newer.without_number,
  };
}

const CHARTS = { size: 10_000, sizeOf: ({ messages }) => messages, join };

function trace({ times_ms, values }, index) {
  // A line leaves out a value that has no neighbour.
  const marked = values.length <= MARKERS_MAX || values.includes(null);
  return {
    x: times_ms.map(utc),
    y: values,
    customdata: values.map((value) => number(value)),
    mode: marked ? "lines+markers" : "lines",
    marker: { size: 4 },
    line: { width: 1.5, color: colour(`series-${index}`) },
    hovertemplate: "%{x|%Y-%m-%d %H:%M:%S.%L}<br>%{customdata}<extra></extra>",
  };
}

function legendEntry({ topic }, index) {
  const entry = h("span", {}, plain(topic));
  entry.style.setProperty("--tone", `var(--series-${index})`);
  return entry;
}

const caption = (result) => [
  `${count(result.messages)} ${result.messages === 1 ? "message" : "messages"}`,
  result.without_number > 0 && `, ${count(result.without_number)} without this number`,
  ". Times are UTC. Drag to zoom, double-click to reset.",
  result.omitted_topics > 0 && " Further topics are not drawn; enter a narrower name.",
];

export const chosenField = () => new URLSearchParams(location.hash.split("?")[1]).get("field");

function remember(field) {
  const values = Object.fromEntries(new URLSearchParams(location.hash.split("?")[1]));
  history.replaceState(null, "", `#messages?${query({ ...values, field: field || null })}`);
}

/** Return a card that charts a field of the messages that `selection` requests. It appears once fields are offered. */
export function chart(selection) {
  const select = h("select", { "aria-label": "Field", onchange: () => show({}) });
  const plot = kept(h("div", { class: "series" }));
  let offered = [];
  let field = chosenField();
  let position = {};
  let advance = search("messages/series", { ...selection, field }, CHARTS);
  let series = [];

  function show(wanted) {
    remember((field = select.value));
    position = wanted;
    advance = search("messages/series", { ...selection, ...position, field }, CHARTS);
    body.reload();
  }
  function draw() {
    if (!plot.clientWidth) return;
    drawLines(plot, series.map(trace), {
      height: 280,
      margin: { l: 60, r: 22, t: 16, b: 44 },
      showlegend: false,
      uirevision: JSON.stringify([field, position]),
    });
  }
  function pager(result) {
    const button = (text, start, cursor, isEnd) => h("button", { disabled: isEnd || result.timed_out, onclick: () => show({ start, cursor }) }, text);
    return h("div", { class: "pager" },
      h("span", {}, caption(result)),
      button("Older", "before", result.older, result.before <= result.start),
      button("Newer", "offset", result.newer, result.after >= result.end),
    );
  }
  const body = live(async (step) => {
    if (!field) return null;
    const [result] = await Promise.all([advance(step), loadScript("plotly.js")]);
    step.signal.throwIfAborted();
    ({ series } = result);
    draw();
    const none = !result.timed_out && empty("No values", "None of these messages has a number in this field.");
    return [
      result.timed_out && h("p", { class: "banner", role: "status" }, progress(result)),
      series.length ? [plot, h("div", { class: "legend" }, series.map(legendEntry))] : none,
      pager(result),
    ];
  }, { every: REFRESH_MS });
  const node = card("Chart", select, body.node);
  function offer(fields) {
    offered = [...new Set([...offered, ...fields])].slice(0, FIELDS_MAX);
    node.hidden = !offered.length;
    patch(select, h("option", { value: "" }, "Choose a numeric field"), offered.map((value) => h("option", { value, selected: value === field }, value)));
  }
  new ResizeObserver(draw).observe(plot);
  offer(field ? [field] : []);
  return { node, offer };
}
