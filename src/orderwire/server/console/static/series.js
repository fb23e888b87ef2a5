// The chart of a numeric field of stored messages.
import { card, count, empty, failure, get, h, query } from "./elements.js";
import { utc } from "./message.js";
import { colour, drawLines, loadPlotly, noPlotly } from "./plot.js";

const FOLLOW_MS = 5000;
const MARKERS_MAX = 500;

function trace({ times_ms, values }, index) {
  // A line leaves out a value that has no neighbour.
  const marked = values.length <= MARKERS_MAX || values.includes(null);
  return {
    x: times_ms.map(utc),
    y: values,
    mode: marked ? "lines+markers" : "lines",
    marker: { size: 4 },
    line: { width: 1.5, color: colour(`series-${index}`) },
    hovertemplate: "%{x|%Y-%m-%d %H:%M:%S.%L}<br>%{y}<extra></extra>",
  };
}

function legendEntry({ topic }, index) {
  const entry = h("span", {}, topic);
  entry.style.setProperty("--tone", `var(--series-${index})`);
  return entry;
}

const caption = (result) => [
  `${count(result.messages)} ${result.messages === 1 ? "message" : "messages"}`,
  result.without_number > 0 && `, ${count(result.without_number)} without this number`,
  ". Times are UTC. Drag to zoom, double-click to reset.",
  result.omitted_topics > 0 && ` ${count(result.omitted_topics)} more topics are not drawn; enter a narrower name.`,
  result.timed_out && " Older and Newer continue the search.",
];

export const chosenField = () => new URLSearchParams(location.hash.split("?")[1]).get("field");

function remember(field) {
  const values = Object.fromEntries(new URLSearchParams(location.hash.split("?")[1]));
  history.replaceState(null, "", `#messages?${query({ ...values, field: field || null })}`);
}

/** A card that charts one of `fields` for the messages that `selection` requests. */
export function chart(selection, fields, follow) {
  const offered = [...new Set([...fields, chosenField()].filter(Boolean))];
  if (!offered.length) return "";
  const select = h("select", { "aria-label": "Field" },
    h("option", { value: "" }, "Choose a numeric field"),
    offered.map((value) => h("option", { value, selected: value === chosenField() }, value)),
  );
  const plot = h("div", { class: "series", hidden: true });
  const below = h("div");
  let position = {};
  let series = [];
  let latest = 0;

  function draw() {
    if (!window.Plotly || !plot.clientWidth) return;
    drawLines(plot, series.map(trace), {
      height: 280,
      margin: { l: 60, r: 22, t: 16, b: 44 },
      showlegend: false,
      uirevision: JSON.stringify([select.value, position]),
    });
  }
  function show(found, ...content) {
    series = found;
    plot.hidden = !series.length;
    below.replaceChildren(...content);
    draw();
  }
  function pager(result) {
    const button = (text, start, cursor, disabled) => h("button", { disabled, onclick: () => load({ start, cursor }) }, text);
    return h("div", { class: "pager" },
      h("span", {}, caption(result)),
      button("Older", "before", result.older, result.before <= result.start),
      button("Newer", "offset", result.newer, result.after >= result.end),
    );
  }
  async function load(wanted = position) {
    const turn = ++latest;
    position = wanted;
    if (!select.value) return show([]);
    try {
      const [result] = await Promise.all([get("messages/series", { ...selection, ...position, field: select.value }), loadPlotly()]);
      if (turn !== latest) return;
      const legend = h("div", { class: "legend" }, result.series.map(legendEntry));
      show(result.series, result.series.length ? legend : empty("No values", "None of these messages has a number in this field."), pager(result));
    } catch (error) {
      if (turn === latest) show([], error instanceof Error ? failure(error) : noPlotly());
    }
    if (follow) setTimeout(() => update(turn), FOLLOW_MS);
  }
  function update(turn) {
    if (turn !== latest || !plot.isConnected) return;
    if (document.hidden) setTimeout(() => update(turn), FOLLOW_MS);
    else load();
  }
  function choose() {
    show([], h("div", { class: "empty" }, "Reading…"));
    load();
  }
  select.addEventListener("change", () => {
    remember(select.value);
    choose();
  });
  new ResizeObserver(draw).observe(plot);
  choose();
  return card("Chart", select, plot, below);
}
