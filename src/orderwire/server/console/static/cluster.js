// Brokers, partitions and consumer groups.
import { badge, banner, bothNames, bytes, card, count, empty, grid, h, link, list, plain, rate, scope, tiles } from "./elements.js";
import { get, live } from "./live.js";
import { summary, table } from "./paged.js";

const SETTINGS_MS = 10_000;
const TONES = { up: "good", down: "bad", "in sync": "good", "under-replicated": "warn", offline: "bad", stable: "good", empty: "", dead: "bad" };
const state = (text) => (text ? badge(text, TONES[text] ?? "warn") : "–");
const alarming = (value) => h("span", { class: value ? "bad" : "" }, count(value));
const headline = (figures) =>
  summary("cluster", (all) => [all.warnings.map((text) => banner(text)), tiles(figures(all))]);
const replicas = (ids, row) =>
  ids.map((id) => {
    const inSync = !row.behind.includes(id);
    return h("span", { class: `replica ${inSync ? "" : "behind"}`, title: inSync ? "in sync" : "down, or not in the ISR" }, id);
  });
const noTopics = () => empty("No topics", "Create one with ", h("code", {}, "orderwire topic create NAME"), ".");

function settings(topic) {
  const columns = [
    ["Setting", "name", null, "name"],
    ["Value", "value", null, "name"],
    ["Set by", "source", (source) => badge(source, source === "topic" ? "chosen" : "")],
  ];
  const body = live(async ({ get }) => grid(columns, (await get("cluster/settings", { topic })).rows), { every: SETTINGS_MS });
  return { node: card("Settings", null, body.node) };
}

export function brokers({ topic }) {
  const overview = [
    table({
      heading: "Brokers",
      path: "cluster/brokers",
      nothing: () => empty("No brokers", "The cluster's metadata lists none."),
      columns: [
        ["Broker", "broker"],
        ["State", "state", state],
        ["Address", "address"],
        ["Leaders", "leaders", count, "number"],
        ["Replicas", "replicas", count, "number"],
        ["Out of sync", "out_of_sync", alarming, "number"],
        ["Size", "bytes", bytes, "number"],
      ],
    }),
    table({
      heading: "Topics",
      path: "cluster/topics",
      size: 10,
      nothing: noTopics,
      columns: [
        ["Topic", "topic", (name, row) => bothNames(link("brokers", { topic: name }, name), row.names), "name"],
        ["Partitions", "partitions", count, "number"],
        ["Replication", "replication", count, "number"],
        ["Unhealthy", "unhealthy", alarming, "number"],
        ["Offsets retained", "size", count, "number"],
        ["Size", "bytes", bytes, "number"],
        ["Messages/s", "rate", rate, "number"],
      ],
    }),
  ];
  const partitions = table({
    heading: "Partitions",
    path: "cluster/partitions",
    where: { topic },
    controls: scope("brokers", topic),
    problems: "Unhealthy only",
    nothing: noTopics,
    columns: [
      ["Topic", "topic", (name, row) => bothNames(link("messages", { topic: name, partition: row.partition }, name), row.names), "name"],
      ["Partition", "partition"],
      ["State", "state", state],
      ["Leader", "leader"],
      ["Replicas", "replicas", replicas],
      ["ISR", "isr", (ids) => ids.join(", ") || "–"],
      ["Start offset", "start", count, "number"],
      ["End offset", "end", count, "number"],
      ["Size", "bytes", bytes, "number"],
      ["Messages/s", "rate", rate, "number"],
    ],
  });
  const figures = headline((all) => [
    ["Brokers up", `${all.brokers_up} of ${all.brokers}`, "", all.brokers_up < all.brokers && "bad"],
    ["Topics", count(all.topics)],
    ["Partitions", count(all.partitions)],
    ["Under-replicated", count(all.under_replicated), "partitions", all.under_replicated && "warn"],
    ["Offline", count(all.offline), "partitions", all.offline && "bad"],
    ["Size", bytes(all.bytes), all.bytes_error || "of all replicas"],
  ]);
  return { subject: "The brokers are", parts: [figures, ...(topic ? [partitions, settings(topic)] : [...overview, partitions])] };
}

export const consumers = ({ group }) => ({
  subject: "The brokers are",
  parts: [
    headline((all) => [["Consumer groups", count(all.groups)], ["Members", count(all.members)], ["Total lag", count(all.lag), "offsets"]]),
    table({
      heading: "Consumer groups",
      path: "cluster/groups",
      size: 10,
      nothing: () => empty("No consumer groups", "A group appears here once a consumer joins it or commits an offset."),
      columns: [
        ["Group", "group", (name) => link("consumers", { group: name }, name), "name"],
        ["State", "state", state],
        ["Protocol", "protocol"],
        ["Topics", "topics", (names) => list(names) || "–", "name"],
        ["Members", "members", count, "number"],
        ["Lag", "lag", count, "number"],
      ],
    }),
    table({
      heading: "Lag by partition",
      path: "cluster/positions",
      where: { group },
      controls: scope("consumers", group),
      sort: "-lag",
      nothing: () => empty("No partitions", "No partition is assigned to a consumer or has a committed offset."),
      columns: [
        ["Group", "group", null, "name"],
        ["Topic", "topic", (topic, row) => link("messages", { topic, partition: row.partition, start: "offset", at: row.committed ?? 0 }, topic), "name"],
        ["Partition", "partition"],
        ["Member", "member", null, "name"],
        ["Committed", "committed", count, "number"],
        ["End offset", "end", count, "number"],
        ["Lag", "lag", count, "number"],
      ],
    }),
  ],
});

/** A topic field that suggests the brokers' topics, and with `anyName` the writers' too. */
export function topicInput(name, value, anyName = false) {
  const options = h("datalist", { id: "topics" });
  async function suggest(q) {
    const tables = anyName ? ["cluster/topics", "live/topics"] : ["cluster/topics"];
    const found = await Promise.all(tables.map((path) => get(path, { q, size: 50 }).then(({ rows }) => rows, () => [])));
    const names = found.flat().flatMap((row) => [...((anyName && row.names) || []), row.topic]);
    options.replaceChildren(...[...new Set(names)].map((value) => h("option", { value: plain(value) })));
  }
  const input = h("input", { name, value: value && plain(value), list: "topics", required: true, autocomplete: "off", pattern: !anyName && "[A-Za-z0-9._\\-]+" });
  for (const event of ["focus", "input"]) input.addEventListener(event, () => suggest(input.value));
  return [input, options];
}
