// Participants and topics as a graph: writers on the left, readers on the right.
import { count, empty, h, list, millis, plain, query, rate, svg, tiles } from "./elements.js";
import { health } from "./health.js";
import { paged, summary, table } from "./paged.js";

// Each column's position and width.
const WIDE = { writers: [0, 230], topics: [410, 340], readers: [930, 230] };
const NARROW = { writers: [0, 100], topics: [135, 170], readers: [340, 100] };
const TOP = 30;

const shorten = (text, most) => ([...text].length > most ? `${[...text].slice(0, most - 1).join("")}…` : text);

function graph(topics) {
  const columns = innerWidth > 700 ? WIDE : NARROW;
  const [participantWidth, topicWidth] = [columns.writers[1], columns.topics[1]];
  const writers = [...new Set(topics.flatMap((topic) => topic.writers))];
  const readers = [...new Set(topics.flatMap((topic) => topic.readers.map((edge) => edge.participant)))];
  const height = Math.max(topics.length * 72, Math.max(writers.length, readers.length) * 38);
  const place = (items) => new Map(items.map((item, index) => [item, TOP + ((index + 0.5) * height) / items.length]));
  const y = { writers: place(writers), topics: place(topics), readers: place(readers) };
  const idOf = (item) => [...topics, ...writers, ...readers].indexOf(item);
  const edges = [];

  function edge(left, from, right, to, reason) {
    const [x1, x2] = [columns[left][0] + columns[left][1], columns[right][0] - 6];
    const [y1, y2, middle] = [y[left].get(from), y[right].get(to), (x1 + x2) / 2];
    edges.push(svg("g", { class: reason ? "edge mismatch" : "edge", "data-ends": `${idOf(from)} ${idOf(to)}` },
      svg("path", { d: `M${x1} ${y1}C${middle} ${y1} ${middle} ${y2} ${x2} ${y2}` }),
      svg("polygon", { points: `${x2 - 1},${y2 - 4} ${x2 + 6},${y2} ${x2 - 1},${y2 + 4}` }),
      reason ? svg("title", {}, reason) : null,
    ));
  }

  function box(column, item, attributes, size, title, ...labels) {
    function highlight({ type, currentTarget }) {
      for (const node of currentTarget.parentNode.querySelectorAll(".edge")) {
        node.classList.toggle("faded", type === "pointermove" && !node.matches(`[data-ends~="${idOf(item)}"]`));
      }
    }
    return svg("a", { ...attributes, onpointermove: highlight, onpointerleave: highlight },
      svg("title", {}, title),
      svg("svg", { x: columns[column][0], y: y[column].get(item) - size / 2, width: columns[column][1], height: size },
        svg("rect", { x: 0.5, y: 0.5, width: columns[column][1] - 1, height: size - 1, rx: column === "topics" ? 8 : 15 }),
        labels,
      ),
    );
  }

  const participant = (column) => (name) =>
    box(column, name, { class: "participant", href: `#traffic?${query({ participant: name })}` }, 30, name,
      svg("text", { x: "50%", y: 19.5, "text-anchor": "middle" }, shorten(name, participantWidth / 8.5)));
  const topicBox = (topic) => {
    const orders = topic.orders.join(", ") || "no writer";
    const durability = topic.durabilities.join(", ");
    const kind = topic.problem ? "mismatch" : topic.writers.length ? "" : "idle";
    const messages = `#messages?${query({ topic: topic.topic, follow: topic.durabilities.includes("Persistent") ? null : 1 })}`;
    return [
      box("topics", topic, { class: `topic ${kind}`, href: `#traffic?${query({ topic: topic.topic })}` }, 62, `${plain(topic.topic)}\n${orders}\n${durability}`,
        svg("text", { x: 12, y: 19, class: "name" }, shorten(plain(topic.topic), topicWidth / 9 - (columns === WIDE ? 8 : 1))),
        svg("text", { x: 12, y: 36, class: "remark" }, shorten(orders, topicWidth / 7.2)),
        svg("text", { x: 12, y: 52, class: "remark" }, shorten(durability, (topicWidth - 70) / 7)),
        topic.rate != null && columns === WIDE && svg("text", { x: topicWidth - 12, y: 19, class: "remark", "text-anchor": "end" }, `${rate(topic.rate)}/s`)),
      svg("a", { class: "messages", href: messages, "aria-label": `Messages of ${plain(topic.topic)}` },
        svg("text", { x: columns.topics[0] + topicWidth - 10, y: y.topics.get(topic) + 21, "text-anchor": "end" }, "Messages")),
    ];
  };
  for (const topic of topics) {
    for (const name of topic.writers) edge("writers", name, "topics", topic);
    for (const { participant, reason } of topic.readers) edge("topics", topic, "readers", participant, reason);
  }
  return h("div", { class: "scroll graph" }, svg("svg", { viewBox: `0 0 ${columns.readers[0] + participantWidth} ${height + TOP}`, "aria-label": "Writers, topics and readers" },
    Object.entries(columns).map(([name, [x, width]]) => svg("text", { x: x + width / 2, y: 14, class: "column" }, name)),
    edges,
    writers.map(participant("writers")),
    topics.map(topicBox),
    readers.map(participant("readers")),
  ));
}

export const topology = () => ({
  subject: "Discovery is",
  parts: [
    health(),
    summary("live", (all) => tiles([
      ["Participants", count(all.participants), all.unreachable ? `${all.unreachable} not reporting` : all.domain ? `in domain ${all.domain}` : "static members", all.unreachable && "warn"],
      ["Topics", count(all.topics)],
      ["QoS mismatches", count(all.mismatches), "", all.mismatches && "bad"],
      ["Delivered", rate(all.delivered), "samples per second"],
      ["Latency", millis(all.p50_ms), all.p99_ms != null && `highest p99 ${millis(all.p99_ms)}`],
      ["Dropped", rate(all.drop_rate), "per second", all.drop_rate && "bad"],
    ])),
    paged({
      heading: "Participants and topics",
      path: "live/topics",
      size: 10,
      problems: "Mismatches only",
      render: graph,
      nothing: () => empty("No writers or readers", "Start one, for example with ", h("code", {}, "orderwire sub 'chat/*'"), ". It appears here within seconds."),
    }),
    table({
      heading: "QoS mismatches",
      path: "live/mismatches",
      size: 10,
      nothing: () => empty("No mismatches", "Every reader is compatible with the writers of its topics."),
      columns: [
        ["Topic", "topic", plain, "name"],
        ["Writers", "writers", (names) => list(names), "name"],
        ["Reader", "reader", (name, row) => [name, row.pattern !== row.topic && h("small", {}, ` reads ${plain(row.pattern)}`)], "name"],
        ["Reason", "reason", null, "prose"],
      ],
    }),
  ],
});
