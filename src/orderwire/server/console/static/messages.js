// The message browser: pages of the log, and new messages as they are written.
import { topicInput } from "./cluster.js";
import { bothNames, bytes, card, count, empty, failure, get, go, h, link, list } from "./elements.js";
import { table } from "./paged.js";
import { message, titles, utc } from "./message.js";
import { chart, chosenField } from "./series.js";

const STARTS = { latest: "Latest", earliest: "Earliest", offset: "Offset", time: "Time (UTC)" };
const ISOLATION = { read_committed: "Read committed", read_uncommitted: "Read uncommitted" };
const FOLLOW_MS = 500;
const SHOWN_MAX = 200;

const note = (...text) => h("p", { class: "note" }, text);

function topicCard(result, topic, body) {
  const name = result.shared || result.names.includes(topic) ? topic : list(result.names);
  const names = result.found_names.filter((each) => each !== topic).map((each) => link("messages", { topic: each }, each));
  return card(name || result.topic, [
    name && h("span", { class: "muted" }, "Kafka topic ", h("code", {}, list(result.kafka_topics))),
    link("brokers", { topic: result.topic }, "Partitions and settings"),
    result.shared && link("messages", { topic, live: 1 }, "Volatile messages"),
  ], names.length > 0 && h("p", { class: "note names" }, "Topics on this page:", names), body);
}

function page(result, where) {
  const stored = { isolation: where.isolation };
  const turn = (text, start, cursor, disabled) => h("button", { disabled, onclick: () => go("messages", { ...where, start, cursor, field: chosenField() }) }, text);
  const range = where.partition == null
    ? `${count(result.partitions)} ${result.partitions === 1 ? "partition" : "partitions"} with ${count(result.end - result.start)} offsets`
    : `Partition ${where.partition} (${count(result.partitions)} in all): ${result.end > result.start ? `offsets ${count(result.start)} to ${count(result.end - 1)}` : "empty"}`;
  const none = result.end === result.start ? "Nothing is stored here." : where.key || where.q ? "None matches the filter." : `There are none ${result.shared ? "of this name " : ""}from this position on.`;
  return [
    result.rows.length ? h("div", {}, titles(stored), result.rows.map((row) => message(row, stored))) : empty("No messages", !result.timed_out && none),
    result.timed_out && note(`Searched ${count(result.after - result.before)} offsets so far. Older and Newer continue the search.`),
    h("div", { class: "pager" },
      h("span", {}, range),
      turn("Older", "before", result.older, result.before <= result.start),
      turn("Newer", "offset", result.newer, result.after >= result.end),
    ),
  ];
}

/** Show the results of `next()`, newest first, for as long as the element is on the page. */
function feed(stored, first, next) {
  const rows = h("div");
  const status = h("div", { role: "status" }, note("Connecting…"));
  let paused = false;
  const button = h("button", { onclick: () => pause(!paused) }, "Pause");
  function pause(value) {
    paused = value;
    button.textContent = paused ? "Resume" : "Pause";
  }
  const add = (found) => {
    rows.prepend(...found.map((row) => message(row, stored)).reverse());
    while (rows.childElementCount > SHOWN_MAX) rows.lastChild.remove();
  };
  rows.addEventListener("toggle", ({ target }) => target.open && pause(true), true);
  async function poll() {
    if (!rows.isConnected) return;
    if (!paused && !document.hidden) {
      try {
        const [found, ...notes] = await next();
        add(found);
        status.replaceChildren(...notes.filter(Boolean));
      } catch (error) {
        status.replaceChildren(failure(error));
      }
    }
    setTimeout(poll, FOLLOW_MS);
  }
  add(first);
  setTimeout(poll);
  return h("div", {}, h("div", { class: "pager feed" }, status, button), titles(stored), rows);
}

function followLog(result, where) {
  let cursor = result.newer;
  let skipped = 0;
  const topic = result.shared ? where.topic : result.topic;
  return feed({ isolation: where.isolation }, result.rows, async () => {
    const found = await get("messages", { ...where, topic, partition: where.partition ?? "all", start: "follow", cursor });
    cursor = found.newer;
    skipped += found.before - found.at;
    return [found.rows, note("Following the log, newest first.", skipped > 0 && ` ${count(skipped)} offsets were skipped to keep up.`)];
  });
}

function followWriters({ topic, key, q }, reason) {
  let cursor;
  let shown = 0;
  return card(topic, reason && h("span", { class: "muted" }, reason), feed(null, [], async () => {
    const found = await get("messages/live", { topic, key, q, cursor });
    cursor = found.cursor;
    shown += found.rows.length;
    const logs = found.persistent.map((name) => [" ", link("messages", { topic: name, follow: "log" }, name)]);
    return [
      found.rows,
      note(`Following the writers, newest first: ${count(shown)} shown of ${count(Math.max(shown, found.written))} written.`),
      logs.length > 0 && note("Persistent topics are not shown or counted here. Follow each one separately:", logs),
      found.failures.length > 0 && note(`No samples from ${list(found.failures)}`),
    ];
  }));
}

function form({ topic, partition, isolation, key, q }, { start, at, cursor }, reload) {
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
    const before = location.hash;
    const field = values.topic === topic ? chosenField() : null;
    go("messages", { ...values, at: { offset: offset || 0, time: Date.parse(`${time}Z`) || 0 }[values.start], field });
    if (location.hash === before) reload();
  });
  update();
  return node;
}

const stored = () => table({
  heading: "Stored topics",
  path: "cluster/topics",
  size: 10,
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
  nothing: () => empty("No topics", "A topic appears here once a participant writes or reads it."),
  columns: [
    ["Topic", "topic", (topic, row) => link("messages", row.durabilities.includes("Persistent") ? { topic, follow: "log" } : { topic, live: 1 }, topic), "name"],
    ["Durability", "durabilities", (names) => names.join(", ") || "–"],
    ["Writers", "writers", (names) => list(names) || "–", "name"],
  ],
});

/** A table whose source may be absent, as brokers or discovery are in some deployments. */
function optional({ node, refresh }) {
  const holder = h("div", {}, node);
  let busy = false;
  const show = (content) => holder.firstChild === content || holder.replaceChildren(content);
  async function update() {
    busy = true;
    await refresh().then(() => show(node), (error) => show(h("div", { class: "card" }, failure(error))));
    busy = false;
  }
  return { node: holder, refresh: () => void (busy || update()) };
}

export function messages({ topic, partition, start = "latest", at = 0, cursor, isolation, key, q, follow, live }) {
  const where = { topic, partition, isolation, key, q };
  const body = h("div");
  async function read() {
    const isPattern = topic.includes("*");
    if (live || (isPattern && follow && follow !== "log")) return followWriters(where);
    try {
      const selection = { ...where, partition: partition ?? "all", ...(follow ? {} : { start, at, cursor }) };
      const result = await get("messages", selection);
      const shown = follow ? followLog(result, where) : page(result, where);
      return h("div", { class: "view" }, chart(selection, result.fields, follow), topicCard(result, topic, shown));
    } catch (error) {
      if (isPattern) return followWriters(where, !error.unknown_topic && error.message);
      if (error.unknown_topic) return followWriters(where, "The brokers store no topic of this name");
      if (follow && error.status === 503) return followWriters(where, "The brokers are unavailable");
      return card(topic, link("messages", { topic, key, q, live: 1 }, "Follow its writers instead"), failure(error));
    }
  }
  async function refresh() {
    body.replaceChildren(h("div", { class: "card empty" }, "Reading…"));
    body.replaceChildren(await read());
  }
  const parts = topic ? [{ node: body, refresh }] : [stored(), written()].map(optional);
  return { live: !topic, subject: "The brokers are", parts: [{ node: form(where, { start, at, cursor }, refresh) }, ...parts] };
}
