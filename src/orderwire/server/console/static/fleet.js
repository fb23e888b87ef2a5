// Recording sources, their losses, and the ingests.
import { ago, badge, banner, bytes, code, count, duration, empty, h, link, list, note, plain, rate, scope, tiles } from "./elements.js";
import { live } from "./live.js";
import { utc } from "./message.js";
import { summary, table } from "./paged.js";

const TONES = { online: "good", running: "good", finished: "", "switched off": "", offline: "bad", "partly offline": "bad", dead: "bad", failed: "bad", stalled: "bad" };
const CLOCK_ALARM_MS = 1000;

const line = (text) => h("small", { class: "line" }, text);
const alarming = (text, alarm) => h("span", { class: alarm ? "bad" : "" }, text);
const time = (ms) => utc(ms).slice(0, 19);
const gaps = (n) => `${count(n)} ${n === 1 ? "gap" : "gaps"} of unknown size`;
const state = (text, age) => [badge(text, TONES[text] ?? "warn"), TONES[text] !== "good" && line(`reported ${ago(age)}`)];
const topicOrAny = (topic) => plain(topic) || h("span", { class: "muted" }, "any");
const missing = (n, row) => (n == null ? "unknown" : `${row.is_lower_bound ? "≥ " : ""}${count(n)}`);
const estimate = ({ backlog, estimated_backlog }) => `${estimated_backlog > backlog ? "≈ " : ""}${count(estimated_backlog)}`;

const name = (source, row) => [
  link("fleet", { source }, source),
  line([row.kinds.length ? `${row.kinds.join(", ")} bridge` : "application", row.messages && [" · ", link("messages", { topic: row.messages }, "messages")]]),
  !row.participants.includes(source) && line(list(row.participants)),
];
const backlog = (estimated, row) =>
  [estimate(row), estimated > row.backlog ? line("if still recording") : row.backlog > 0 && line(bytes(row.backlog_bytes))];
const lost = (total, row) => [
  alarming(count(total), total),
  row.unknown_gaps > 0 && line(gaps(row.unknown_gaps)),
  row.last_loss_ms != null && line(link("fleet", { source: row.source }, time(row.last_loss_ms))),
];
const offset = (ms) => (ms == null ? "–" : alarming(`${ms < 0 ? "−" : ms > 0 ? "+" : ""}${duration(Math.abs(ms) / 1000)}`, Math.abs(ms) > CLOCK_ALARM_MS));
const certificate = (ms, { certificate_left_s: left, certificate_due: due }) =>
  (ms == null ? "–" : [alarming(left > 0 ? `${duration(left)} left` : "expired", due), line(time(ms).slice(0, 10))]);
const renewal = (n) => banner(
  `${count(n)} ${n === 1 ? "source has" : "sources have"} a certificate that has expired, or expires within 30 days. Renew with `, code("orderwire certs DIR --renew"), ".");

function ingestRemark({ ingests, ingests_down }) {
  if (!ingests) return "no ingest has reported";
  return ingests_down ? `records; ${count(ingests_down)} of ${count(ingests)} not running` : "records";
}

const headline = () => summary("fleet", (all) => [
  all.warnings.map((text) => banner(text)),
  all.certificates_due > 0 && renewal(all.certificates_due),
  tiles([
    ["Sources online", `${count(all.online)} of ${count(all.sources)}`, all.switched_off ? `${count(all.switched_off)} switched off` : "", all.online + all.switched_off < all.sources && "bad"],
    ["Samples per second", rate(all.rate), "of the sources that report"],
    ["Backlog", estimate(all), all.backlog_age_s >= 1 ? `samples, up to ${duration(all.backlog_age_s)} old` : "samples"],
    ["Lost", count(all.lost), all.unknown_gaps ? `and ${gaps(all.unknown_gaps)}` : "samples", all.lost ? "bad" : all.unknown_gaps && "warn"],
    ["Ingest lag", count(all.lag), ingestRemark(all), all.ingests_down && "bad"],
  ]),
]);

function lakeState({ lake, readable, is_empty, error, as_of_ms }) {
  if (error) return banner(`The gaps of ${lake} cannot be read. ${error}`);
  if (is_empty) return note(`The lake ${lake} has no tables yet.`);
  return note(readable ? `The gaps of ${lake} are counted up to ${time(as_of_ms)} UTC. Later ones are not yet known.` : `The gaps of ${lake} are being counted.`);
}

function lakeGaps(source) {
  const failures = (n) => alarming(count(n), n);
  const counts = table({
    heading: "Unexplained gaps in the lake",
    path: "lakes/sources",
    where: { source },
    size: 10,
    nothing: () => empty("No gaps have been counted", "The console counts those of the lakes of ", code("--lake"), " and ", code("up --ingest"), "."),
    columns: [
      ["Source", "source", (text) => text || h("span", { class: "muted" }, "any"), "name"],
      ["Lake", "lake", null, "name"],
      ["Lost samples", "lost_samples", failures, "number"],
      ["Unknown intervals", "unknown_intervals", (n, row) => [failures(n), row.has_open_interval && line("and one in progress")], "number"],
      ["Intervals with duplicates", "duplicate_intervals", failures, "number"],
      ["Intervals with late times", "late_intervals", failures, "number"],
      ["Explained gaps", "explained", (n, row) => [count(n), row.paused && line("paused now")], "number"],
    ],
  });
  counts.node.append(live(async ({ get }) => (await get("lakes")).lakes.map(lakeState)).node);
  return counts;
}

const kept = (source) => table({
  heading: "Still on the robot",
  path: "fleet/kept",
  where: { source },
  sort: "-end_ms",
  size: 10,
  nothing: () => empty("No kept topics", "A bridge with ", code("--keep"), " records topics on its own disk until a window of them is requested."),
  columns: [
    ["Source", "source", null, "name"],
    ["Topic", "topic", plain, "name"],
    ["From (UTC)", "start_ms", time],
    ["To (UTC)", "end_ms", time],
    ["Ring", "ring_bytes", (size, row) => [bytes(size), line(`of ${bytes(row.ring_bytes_max)}`)], "number"],
  ],
});

const windows = (source) => table({
  heading: "Requested windows",
  path: "fleet/windows",
  where: { source },
  sort: "-waiting",
  size: 10,
  nothing: () => empty("No windows", code("--upload-when"), ", ", code("--upload-on"), " and ", code("orderwire fleet fetch"), " request windows of kept topics."),
  columns: [
    ["Source", "source", null, "name"],
    ["Cause", "cause"],
    ["From (UTC)", "start_ms", time],
    ["To (UTC)", "end_ms", time],
    ["State", "state", (text) => badge(text, TONES[text] ?? "warn")],
    ["Samples", "samples", count, "number"],
    ["Left to upload", "waiting", (n, row) => [count(n), n > 0 && line(bytes(row.waiting_bytes))], "number"],
  ],
});

const startups = (source) => table({
  heading: "Missed while a node started",
  path: "fleet/startups",
  where: { source },
  sort: "-end_ms",
  size: 10,
  nothing: () => empty("None since the bridge started", "A starting ROS 2 node can publish before it has discovered the bridge. Such samples do not count as lost."),
  columns: [
    ["Source", "source", null, "name"],
    ["Topic", "topic", topicOrAny, "name"],
    ["From (UTC)", "start_ms", time],
    ["To (UTC)", "end_ms", time],
    ["Samples", "count", missing, "number"],
  ],
});

export function fleet({ source }) {
  const sources = table({
    heading: "Sources",
    path: "fleet/sources",
    where: { source },
    controls: scope("fleet", source),
    problems: "Not online only",
    nothing: () => empty("No sources", "A bridge with ", code("--durability persistent"), ", or a participant with a persistent writer, appears here once it reaches the brokers."),
    columns: [
      ["Source", "source", name, "name"],
      ["State", "state", (text, row) => state(row.switched_off ? "switched off" : text, row.status_age_s)],
      ["Last record (UTC)", "last_record_ms", (ms, row) => (ms == null ? "none" : [ago(row.record_age_s), line(time(ms))])],
      ["Samples/s", "rate", rate, "number"],
      ["Total", "written", count, "number"],
      ["Backlog", "estimated_backlog", backlog, "number"],
      ["Backlog age", "backlog_age_s", (seconds) => (seconds ? duration(seconds) : "–"), "number"],
      ["Lost", "lost", lost, "number"],
      ["Clock offset", "clock_offset_ms", offset, "number"],
      ["Certificate", "certificate_expiry_ms", certificate, "number"],
    ],
  });
  const ingests = table({
    heading: "Ingests",
    path: "fleet/ingests",
    size: 5,
    nothing: () => empty("No ingests", code("orderwire ingest"), " appears here once it has found a topic."),
    columns: [
      ["Ingest", "ingest", (text, row) => link("consumers", { group: row.group }, text), "name"],
      ["State", "state", (text, row) => state(text, row.report_age_s)],
      ["Kafka topics", "topics", (names) => list(names), "name"],
      ["Lag in records", "lag", count, "number"],
      ["Last caught up", "lag_s", ago, "number"],
    ],
  });
  const losses = table({
    heading: "Losses",
    path: "fleet/losses",
    where: { source },
    sort: "-end_ms",
    size: 10,
    nothing: () => empty("No reported losses", code("orderwire lake gaps"), " also finds those that no source has noticed."),
    columns: [
      ["Source", "source", null, "name"],
      ["Topic", "topic", topicOrAny, "name"],
      ["From (UTC)", "start_ms", time],
      ["To (UTC)", "end_ms", time],
      ["Reason", "reason", null, "name"],
      ["Samples", "count", missing, "number"],
    ],
  });
  const retiring = { node: h("p", { class: "muted" }, code("orderwire fleet retire NAME"), " removes a source that is no longer in use.") };
  return { subject: "The brokers are", parts: source == null ? [headline(), sources, ingests, losses, lakeGaps(), kept(), windows(), startups()] : [sources, losses, lakeGaps(source), kept(source), windows(source), startups(source), retiring] };
}
