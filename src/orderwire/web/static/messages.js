// The message browser.
import { topicInput } from "./cluster.js";
import { badge, bytes, card, count, empty, failure, get, go, h, link, query, table } from "./elements.js";

const STARTS = { latest: "Latest", earliest: "Earliest", offset: "Offset", time: "Time (UTC)" };
const ISOLATION = { read_uncommitted: "Read uncommitted", read_committed: "Read committed" };

function utc(ms) {
  const date = new Date(ms ?? NaN);
  return Number.isNaN(date.getTime()) ? "–" : date.toISOString().slice(0, -1);
}

function hexDump(hex) {
  return hex.match(/.{1,32}/g).map((line, index) => {
    const pairs = line.match(/../g);
    const text = pairs.map((pair) => (pair >= "20" && pair < "7f" ? String.fromCharCode(parseInt(pair, 16)) : ".")).join("");
    return `${(16 * index).toString(16).padStart(4, "0")}  ${pairs.join(" ").padEnd(47)}  ${text}`;
  }).join("\n");
}

function brief(data) {
  if (data === null || data.size === 0) return h("span", { class: "muted" }, data ? "empty" : "null");
  return data.hex ? [badge("binary"), " ", data.hex.slice(0, 96).replace(/../g, "$& ")] : data.text.slice(0, 200);
}

function whole(data) {
  if (data === null || data.size === 0) return brief(data);
  const cut = data.shown < data.size && h("p", { class: "muted" }, `Showing the first ${bytes(data.shown)} of ${bytes(data.size)}.`);
  return [h("pre", { class: data.hex ? "hex" : "" }, data.hex ? hexDump(data.hex) : data.text), cut];
}

function message(row, where) {
  const field = (name, ...content) => [h("dt", {}, name), h("dd", {}, content)];
  const download = `api/messages/value?${query({ ...where, at: row.offset })}`;
  const file = `${where.topic}-${where.partition}-${row.offset}.bin`;
  const details = () => h("dl", {},
    field("Timestamp", utc(row.time_ms).replace("T", " ")),
    field("Key", whole(row.key)),
    row.headers.map(([name, value]) => field(["Header ", h("code", {}, name)], whole(value))),
    row.header_count > row.headers.length && field("", `${count(row.header_count - row.headers.length)} more headers are not shown.`),
    field("Value", whole(row.value), row.value?.size > 0 && h("a", { href: download, download: file }, "Download the value")),
  );
  const ontoggle = ({ target }) => target.childElementCount === 1 && target.append(details());
  const cells = [count(row.offset), utc(row.time_ms).replace("T", " "), brief(row.key), brief(row.value), bytes(row.value?.size)];
  return h("details", { class: "message", ontoggle }, h("summary", {}, cells.map((cell) => h("span", {}, cell))));
}

function page(result, where) {
  const [first, after] = result.rows.length ? [result.rows[0].offset, result.rows.at(-1).offset + 1] : [result.at, result.at];
  const turn = (text, start, at, disabled) => h("button", { disabled, onclick: () => go("messages", { ...where, start, at }) }, text);
  const range = result.end > result.start ? `offsets ${count(result.start)} to ${count(result.end - 1)}` : "empty";
  const heading = h("div", { class: "message titles" }, ["Offset", "Timestamp (UTC)", "Key", "Value", "Size"].map((text) => h("span", {}, text)));
  return [
    result.rows.length
      ? h("div", {}, heading, result.rows.map((row) => message(row, where)))
      : empty("No messages", result.end > result.start ? "There are none from this position on." : "This partition is empty."),
    h("div", { class: "pager" },
      h("span", {}, `Partition ${where.partition} (${count(result.partitions)} in all): ${range}`),
      turn("Older", "before", first, first <= result.start),
      turn("Newer", "offset", after, after >= result.end),
    ),
  ];
}

function form({ topic, partition, isolation }, start, at, reload) {
  const label = (text, ...input) => h("label", {}, text, input);
  const select = (name, options, chosen) =>
    h("select", { name }, Object.entries(options).map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
  const offset = label("Offset", h("input", { name: "offset", type: "number", min: 0, value: start === "time" ? 0 : at }));
  const time = label("Time (UTC)", h("input", { name: "time", type: "datetime-local", step: 1, min: "1970-01-01T00:00", value: utc(start === "time" ? Number(at) : Date.now()).slice(0, 19) }));
  const node = h("form", { class: "card" },
    label("Topic", topicInput("topic", topic)),
    label("Partition", h("input", { name: "partition", type: "number", min: 0, required: true, value: partition })),
    label("Start at", select("start", STARTS, start)),
    offset,
    time,
    label("Transactions", select("isolation", ISOLATION, isolation)),
    h("button", { class: "primary" }, "Read"),
  );
  const update = () => {
    offset.hidden = node.elements.start.value !== "offset";
    time.hidden = node.elements.start.value !== "time";
  };
  node.addEventListener("change", update);
  node.addEventListener("submit", (event) => {
    event.preventDefault();
    const { offset, time, ...values } = Object.fromEntries(new FormData(node));
    const before = location.hash;
    go("messages", { ...values, at: { offset: offset || 0, time: Date.parse(`${time}Z`) || 0 }[values.start] });
    if (location.hash === before) reload();
  });
  update();
  return node;
}

export function messages({ topic, partition = 0, start = "latest", at = 0, isolation }) {
  const where = { topic, partition, isolation };
  const body = h("div");
  async function refresh() {
    body.replaceChildren(h("div", { class: "empty" }, "Reading…"));
    const content = await get("messages", { ...where, start, at }).then((result) => page(result, where), (error) => [failure(error)]);
    body.replaceChildren(...content);
  }
  const topics = () => table({
    heading: "Choose a topic",
    path: "cluster/topics",
    nothing: () => empty("No topics", "The brokers store Kafka topics and the topics with Persistent durability."),
    columns: [
      ["Topic", "topic", (name) => link("messages", { topic: name }, name), "name"],
      ["Partitions", "partitions", count, "number"],
      ["Offsets retained", "size", count, "number"],
    ],
  });
  const parts = [{ node: form(where, start, at, refresh) }, topic ? { node: card(topic, null, body), refresh } : topics()];
  return { live: !topic, subject: "The brokers are", parts };
}
