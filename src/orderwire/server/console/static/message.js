// One message, as a line that opens to show all its parts.
import { badge, bytes, count, h, link, plain, query } from "./elements.js";

const OWN_HEADERS = ["orderwire", "orderwire.schema", "orderwire-group"];
const BRIEF_MAX = 255; // the longest name of a topic

export function utc(ms) {
  const date = new Date(ms ?? NaN);
  return Number.isNaN(date.getTime()) ? "–" : date.toISOString().slice(0, -1).replace("T", " ");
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
  return data.hex ? [badge("binary"), " ", data.hex.slice(0, 96).replace(/../g, "$& ")] : data.text.slice(0, BRIEF_MAX);
}

export const briefValue = ({ value, decoded }) => decoded?.text?.replace(/\n */g, " ").slice(0, BRIEF_MAX) ?? brief(value);

function whole(data) {
  if (data === null || data.size === 0) return brief(data);
  const cut = data.shown < data.size && h("p", { class: "muted" }, `Showing the first ${bytes(data.shown)} of ${bytes(data.size)}.`);
  return [h("pre", { class: data.hex ? "hex" : "" }, data.hex ? hexDump(data.hex) : data.text), cut];
}

function value({ value, decoded }) {
  if (decoded?.text == null) return [whole(value), decoded && h("p", { class: "muted" }, `Not decoded: ${decoded.error}`)];
  return [
    h("div", { class: "decoded" }, h("pre", {}, decoded.text), decoded.cut && h("p", { class: "muted" }, "Showing only the beginning.")),
    h("div", { class: "written" }, whole(value)),
    h("label", { class: "check" }, h("input", { type: "checkbox" }), "As written"),
  ];
}

const field = (name, ...content) => [h("dt", {}, name), h("dd", {}, content)];

function order(sample, where) {
  const more = sample.cause_count - sample.causes.length;
  const causes = sample.causes.map((each) => h("li", {}, `${plain(each.topic)} #${count(each.sequence)} `, h("small", {}, utc(each.time_ms))));
  if (sample.in_series) causes.unshift(h("li", {}, "this bridge's earlier samples in the log"));
  return [
    field("Sequence", h("span", {}, `${count(sample.sequence)} `, h("small", {}, `in stream ${sample.stream}`))),
    field("Causes",
      h("ul", {}, causes, more > 0 && h("li", {}, `and ${count(more)} more`), !causes.length && h("li", { class: "muted" }, "none besides earlier samples of this stream")),
      !location.hash.startsWith("#causality") && link("causality", where, "Show causes and effects"),
    ),
  ];
}

const isStored = (row) => row.offset != null;
const position = (row) => `${row.partition} / ${count(row.offset)}`;
export const messageKey = (row) => (isStored(row) ? `${row.kafka_topic} ${position(row)}` : String(row.number));

export function messageDetails(row, isolation) {
  const where = isStored(row) && { isolation, topic: row.kafka_topic, partition: row.partition, at: row.offset };
  const { topic, writer } = row.sample ?? row;
  const download = where && row.value?.size > 0 &&
    h("a", { href: `api/messages/value?${query(where)}`, download: `${where.topic}-${row.partition}-${row.offset}.bin` }, "Download the value");
  return h("dl", {},
    field("Timestamp", utc(row.time_ms)),
    writer != null && [field("Topic", plain(topic)), field("Writer", writer)],
    where && field("Partition / offset", `${position(row)} in ${row.kafka_topic}`),
    row.sample && order(row.sample, where),
    field("Key", whole(row.key)),
    row.headers.filter(([name]) => !(row.sample && OWN_HEADERS.includes(name))).map(([name, data]) => field(["Header ", h("code", {}, name)], whole(data))),
    row.header_count > row.headers.length && field("", `${count(row.header_count - row.headers.length)} more headers are not shown.`),
    row.decoded?.schema && field("Type", row.decoded.schema),
    field("Value", value(row), download),
  );
}

/** Among the messages of several topics, a line begins with its topic instead of its position. */
export function message(row, isolation, byTopic) {
  const ontoggle = ({ target }) => target.childElementCount === 1 && target.append(messageDetails(row, isolation));
  const { topic = row.kafka_topic, writer } = row.sample ?? row;
  const cells = [byTopic ? plain(topic) : position(row), utc(row.time_ms), writer, brief(row.key), briefValue(row), bytes(row.value?.size)];
  return h("details", { class: "message", "data-key": messageKey(row), ontoggle }, h("summary", {}, cells.map((content) => h("span", {}, content))));
}

export const titles = (byTopic) =>
  h("div", { class: "message titles" }, [byTopic ? "Topic" : "Partition / offset", "Timestamp (UTC)", "Writer", "Key", "Value", "Size"].map((text) => h("span", {}, text)));
