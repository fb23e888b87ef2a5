// Rates, latency, drops and clock offsets.
import { badge, bytes, card, count, empty, h, link, millis, plain, rate, scope } from "./elements.js";
import { live, loadScript } from "./live.js";
import { table } from "./paged.js";
import { kept } from "./patch.js";
import { colour, drawLines } from "./plot.js";

const CHARTS = [
  ["Samples per second", { written: "written", delivered: "delivered" }],
  ["Latency in ms", { p50_ms: "median", p99_ms: "highest p99" }],
  ["Drops per second", { drop_rate: "dropped" }],
  ["Clocks in ms", { offset_ms: "largest offset", skew_ms: "group-time skew" }],
];

function draw(plot, series, history) {
  const x = history.map((point) => new Date(point.time * 1000));
  const traces = Object.entries(series).map(([key, name], index) => ({
    name,
    x,
    y: history.map((point) => point[key]),
    mode: "lines",
    line: { width: 2, color: colour(key === "drop_rate" ? "bad" : ["accent", "second"][index]) },
    hovertemplate: "%{y:,.3~r}",
  }));
  const top = Math.max(0, ...traces.flatMap((trace) => trace.y));
  const range = [new Date(Math.min(x[0], x.at(-1) - 30_000)), x.at(-1)];
  drawLines(plot, traces, {
    height: 190,
    margin: { l: 48, r: 22, t: 28, b: 28 },
    hovermode: "x unified",
    showlegend: true,
    legend: { orientation: "h", x: 0, y: 1, yanchor: "bottom" },
    xaxis: { fixedrange: true, range, nticks: 5, tickformat: "%H:%M:%S" },
    yaxis: { fixedrange: true, range: [-0.02 * (top || 1), 1.1 * (top || 1)], nticks: 5 },
  });
}

function charts() {
  const plots = CHARTS.map(() => h("div", { class: "plot" }));
  let history = [];
  const redraw = () => plots.forEach((plot, index) => plot.clientWidth && history.length && draw(plot, CHARTS[index][1], history));
  const node = kept(h("div", { class: "charts" }, CHARTS.map(([heading], index) => card(heading, null, plots[index]))));
  new ResizeObserver(redraw).observe(node);
  return live(async ({ get }) => {
    [{ history }] = await Promise.all([get("live"), loadScript("plotly.js")]);
    redraw();
    return node;
  });
}

const dropped = (total, row) =>
  total ? [h("span", { class: row.drop_rate ? "bad" : "" }, count(total)), Object.entries(row.drops).map(([reason, n]) => h("small", { class: "line" }, `${count(n)} ${reason === "dropped" ? "queue full" : reason}`))] : count(total);
const LATENCY = [["p50", "p50_ms", millis, "number"], ["p99", "p99_ms", millis, "number"]];

export function traffic({ participant, topic }) {
  const participants = table({
    heading: "Participants",
    path: "live/participants",
    nothing: () => empty("No participants", "Participants of this discovery domain appear here within seconds."),
    columns: [
      ["Participant", "participant", (name, row) => [link("traffic", { participant: name }, name), h("small", { class: "line" }, row.error || row.note || row.address)], "name"],
      ["Status", "error", (error) => (error ? badge("no report", "warn") : badge("reporting", "good"))],
      ["Written/s", "written", rate, "number"],
      ["Sent live/s", "bytes", bytes, "number"],
      ["Delivered/s", "delivered", rate, "number"],
      ...LATENCY,
      ["Dropped", "dropped", dropped, "number"],
      ["Clock offset", "offset_ms", millis, "number"],
      ["Skew", "skew_ms", millis, "number"],
    ],
  });
  const endpoints = table({
    heading: "Writers and readers",
    path: "live/endpoints",
    where: { participant, topic },
    controls: scope("traffic", participant ?? topic),
    nothing: () => empty("No writers or readers", "A participant's writers and readers appear here once it creates them."),
    columns: [
      ["Topic", "topic", plain, "name"],
      ["Participant", "participant", null, "name"],
      ["Role", "kind"],
      ["QoS", "order", (order, row) => [order, h("small", { class: "line" }, row.durability ?? "")], "name"],
      ["Samples/s", "rate", rate, "number"],
      ["Total", "samples", count, "number"],
      ...LATENCY,
      ["Queued", "queued", count, "number"],
      ["Dropped", "dropped", dropped, "number"],
    ],
  });
  const parts = (participant ?? topic) == null ? [charts(), participants, endpoints] : [endpoints, participants];
  return { subject: "Discovery is", parts };
}
