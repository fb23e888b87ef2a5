// The message browser: pages of the log, and new messages as they are written.
import { topicInput } from "./cluster.js";
import { bothNames, bytes, card, code, count, empty, failure, go, h, link, list, note, plain } from "./elements.js";
import { feed } from "./feed.js";
import { live } from "./live.js";
import { message, titles, utc } from "./message.js";
import { table } from "./paged.js";
import { kept } from "./patch.js";
import { progress, search } from "./search.js";
import { chart, chosenField } from "./series.js";

const STARTS = { latest: "Latest", earliest: "Earliest", offset: "Offset", time: "Time (UTC)" };
const ISOLATION = { read_committed: "Read committed", read_uncommitted: "Read uncommitted" };
const PAGES = { size: 25, sizeOf: ({ rows }) => rows.length, join: (older, newer) => ({ rows: [...older.rows, ...newer.rows] }) };

const topicOf = (row) => row.sample?.topic ?? row.kafka_topic;

function nothing(result, { topic, key, q }) {
  if (key || q) return empty("No messages", "None matches the filter.");
  if (!result.shared) return empty("No messages", result.end === result.start ? "Nothing is stored here." : "There are none from this position on.");
  return empty("No messages", "The log has none of this name from this position on. ", link("messages", { topic, follow: 1 }, "Follow"),
    " also shows volatile topics. A wildcard is a whole level, as in ", code("plant/+/power"), " or ", code("plant/#"), ".");
}

function pager(result, where) {
  const turn = (text, start, cursor, isEnd) =>
    h("button", { disabled: isEnd || result.timed_out, onclick: () => go("messages", { ...where, start, cursor, field: chosenField() }) }, text);
  const range = where.partition == null
    ? `${count(result.partitions)} ${result.partitions === 1 ? "partition" : "partitions"} with ${count(result.end - result.start)} offsets`
    : `Partition ${where.partition} (${count(result.partitions)} in all): ${result.end > result.start ? `offsets ${count(result.start)} to ${count(result.end - 1)}` : "empty"}`;
  return h("div", { class: "pager" },
    h("span", {}, range),
    turn("Older", "before", result.older, result.before <= result.start),
    turn("Newer", "offset", result.newer, result.after >= result.end),
  );
}

function page(result, where) {
  const { rows, names, kafka_topics: stored } = result;
  const byTopic = result.shared || stored.length > 1 || result.found_names.length > 0;
  const others = byTopic ? [...new Set(rows.map(topicOf))].filter((each) => plain(each) !== plain(where.topic)).sort() : [];
  const heading = plain(stored.includes(where.topic) ? list(names) || where.topic : where.topic);
  return card(heading, [
    heading !== result.topic && h("span", { class: "muted" }, stored.length > 1 ? "Kafka topics " : "Kafka topic ", code(list(stored))),
    stored.length === 1 && link("brokers", { topic: result.topic }, "Partitions and settings"),
  ],
    others.length > 0 && h("p", { class: "note names" }, "Topics on this page:", others.map((topic) => link("messages", { topic }, plain(topic)))),
    result.timed_out && h("p", { class: "banner", role: "status" }, progress(result)),
    h("div", { class: byTopic && "by-topic", "data-key": "rows" },
      rows.length ? [titles(byTopic), rows.map((row) => message(row, where.isolation, byTopic))] : !result.timed_out && nothing(result, where)),
    result.denied.length > 0 && note(`You may not read ${list(result.denied)}.`),
    pager(result, where),
  );
}

/** Return a part with a page of the log. A topic that the brokers do not store is followed instead. */
function reader(where, selection, charted) {
  const advance = search("messages", selection, PAGES);
  let followed = null;
  return live(async (step) => {
    try {
      if (followed) return followed;
      const result = await advance(step);
      charted.offer(result.fields);
      return page(result, where);
    } catch (error) {
      if (error.unknown_topic) return (followed = kept(feed(where, ({ fields }) => charted.offer(fields))));
      if (error.status !== 400) throw error;
      return card(plain(where.topic), link("messages", { ...where, follow: 1 }, "Follow its writers instead"), failure(error));
    }
  });
}

function form({ topic, partition, isolation, key, q }, { start, at, cursor }) {
  const label = (text, ...input) => h("label", {}, text, input);
  const select = (name, options, chosen) =>
    h("select", { name }, Object.entries(options).map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
  const offset = label("Offset", h("input", { name: "offset", type: "number", min: 0, value: start === "time" ? 0 : at }));
  const time = label("Time (UTC)", h("input", { name: "time", type: "datetime-local", step: 1, min: "1970-01-01T00:00", value: utc(start === "time" ? Number(at) : Date.now()).slice(0, 19) }));
  const node = h("form", { class: "card" },
    label("Topic", topicInput("topic", topic, true)),
    label("Partition", h("input", { name: "partition", type: "number", min: 0, placeholder: "All", value: partition })),
    label("Start at", select("start", STARTS, cursor ? null : start)),
    offset,
    time,
    label("Key equals", h("input", { name: "key", value: key, autocomplete: "off" })),
    label("Contains text", h("input", { name: "q", value: q, autocomplete: "off" })),
    label("Transactions", select("isolation", ISOLATION, isolation)),
    h("button", { class: "primary" }, "Read"),
    h("button", { name: "follow", value: 1 }, "Follow"),
  );
  const update = () => {
    offset.hidden = node.elements.start.value !== "offset";
    time.hidden = node.elements.start.value !== "time";
  };
  node.addEventListener("change", update);
  node.addEventListener("submit", (event) => {
    event.preventDefault();
    const { offset, time, ...values } = Object.fromEntries([...new FormData(node, event.submitter)].filter(([, value]) => value));
    const same = topic && values.topic === plain(topic) && { topic, field: chosenField() };
    go("messages", { ...values, at: { offset: offset || 0, time: Date.parse(`${time}Z`) || 0 }[values.start], ...same });
  });
  update();
  return node;
}

const stored = () => table({
  heading: "Stored topics",
  path: "cluster/topics",
  size: 10,
  optional: true,
  nothing: () => empty("No topics", "The brokers store Kafka topics and the topics with Persistent durability."),
  columns: [
    ["Topic", "topic", (name, row) => bothNames(link("messages", { topic: name }, name), row.names), "name"],
    ["Partitions", "partitions", count, "number"],
    ["Offsets retained", "size", count, "number"],
    ["Size", "bytes", bytes, "number"],
  ],
});

const written = () => table({
  heading: "Topics of running participants",
  path: "live/topics",
  size: 10,
  optional: true,
  nothing: () => empty("No topics", "A topic appears here once a participant writes or reads it."),
  columns: [
    ["Topic", "topic", (topic) => link("messages", { topic, follow: 1 }, plain(topic)), "name"],
    ["Durability", "durabilities", (names) => names.join(", ") || "–"],
    ["Writers", "writers", (names) => list(names) || "–", "name"],
  ],
});

export function messages({ topic, partition, start = "latest", at = 0, cursor, isolation, key, q, follow }) {
  const where = { topic, partition, isolation, key, q };
  const controls = { node: form(where, { start, at, cursor }) };
  if (!topic) return { subject: "The brokers are", parts: [controls, stored(), written()] };
  const selection = { ...where, partition: partition ?? "all", ...(follow ? {} : { start, at, cursor }) };
  const charted = chart(selection);
  const body = follow ? { node: feed(where, ({ fields }) => charted.offer(fields)) } : reader(where, selection, charted);
  return { subject: "The messages are", parts: [controls, charted, body] };
}
