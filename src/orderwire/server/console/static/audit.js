// Audit results, with a space-time diagram for each violation.
import { topicInput } from "./cluster.js";
import { badge, card, count, empty, failure, get, go, grid, h, link, pager, query, tiles } from "./elements.js";

const PAGE = 5;
const TONES = { VALID: "good", INVALID: "bad", UNKNOWN: "warn" };

function violations(source, check, time) {
  const where = { source, run: check.run, check: check.id };
  const body = h("div");
  function violation(row, index) {
    const missing = (text) => h("p", { class: "muted" }, text);
    const onerror = (event) => event.target.parentNode.replaceWith(missing("The trace does not hold the events for a diagram."));
    const src = `api/audit/diagram?${query({ ...where, index, time })}`;
    return h("article", { class: "violation" },
      h("h3", {}, h("span", { class: "muted" }, `${count(index + 1)}. `), row.text),
      row.detail ? h("p", { class: "muted" }, Object.entries(row.detail).map(([key, value]) => `${key}: ${JSON.stringify(value)}`).join(", ")) : null,
      row.drawable
        ? h("div", { class: "scroll diagram" }, h("img", { src, alt: `Space-time diagram: ${row.text}`, onerror }))
        : missing("No diagram: this violation concerns a log or a whole run, not the events of a process."),
    );
  }
  async function show(page) {
    try {
      const result = await get("audit/violations", { ...where, page, size: PAGE });
      const more = result.total < check.violations && h("p", { class: "pager" }, `The first ${result.total} of ${count(check.violations)}; orderwire audit --violations lists all.`);
      body.replaceChildren(...result.rows.map((row, at) => violation(row, page * PAGE + at)), pager(result, PAGE, show), more || "");
    } catch (error) {
      body.replaceChildren(failure(error));
    }
  }
  show(0);
  return card(`${check.id}: ${check.title}`, h("span", { class: "muted" }, check.run), body);
}

function report(source, result, again) {
  const violated = result.checks.filter((check) => check.violations);
  const broken = violated.filter((check) => check.promised);
  const detail = h("div");
  const open = (check) => detail.replaceChildren(violations(source, check, result.time));
  const opener = (total, check) =>
    total ? h("button", { onclick: () => { open(check); detail.scrollIntoView({ behavior: "smooth" }); } }, `Show ${count(total)}`) : "0";
  if (violated.length) open(broken[0] ?? violated[0]);
  const columns = [
    ["Run", "run", null, "name"],
    ["Check", "id"],
    ["Guarantee", "title", (title, check) => [title, h("small", { class: "line" }, check.promised ? check.reason : "not guaranteed by this order")], "prose"],
    ["Verdict", "verdict", (verdict, check) => badge(verdict, check.promised ? TONES[verdict] : "")],
    ["Violations", "violations", opener, "number"],
  ];
  const checks = [...violated, ...result.checks.filter((check) => !check.violations)];
  const listed = h("div");
  const turn = (page) => listed.replaceChildren(grid(columns, checks.slice(10 * page, 10 * page + 10)), pager({ page, total: checks.length }, 10, turn));
  turn(0);
  return [
    tiles([
      ["Verdict", result.verdict, `at ${new Date(result.time * 1000).toLocaleTimeString()}`, TONES[result.verdict]],
      ["Violations", count(broken.reduce((sum, check) => sum + check.violations, 0)), "of guaranteed properties"],
      ...Object.entries(result.scope).map(([name, value]) => [name, count(value)]),
    ]),
    card(source, h("button", { onclick: again }, "Audit again"), listed),
    detail,
  ];
}

export function audit({ source }) {
  const files = h("div", { class: "sources" });
  const body = h("div", { class: "view" });
  const onsubmit = (event) => {
    event.preventDefault();
    go("audit", { source: event.target.elements.source.value });
  };
  async function run(again) {
    body.replaceChildren(h("div", { class: "card empty" }, `Auditing ${source}…`));
    try {
      body.replaceChildren(...report(source, await get("audit", { source, again }), () => run(true)));
    } catch (error) {
      body.replaceChildren(card(source, h("button", { onclick: () => run(true) }, "Retry"), failure(error)));
    }
  }
  async function refresh() {
    const sources = await get("audit/sources");
    source ??= sources[0];
    files.replaceChildren(...sources.map((each) => link("audit", { source: each }, badge(each, each === source ? "chosen" : ""))));
    if (source) return run(false);
    const hint = ["Enter a topic that holds a trace or a replication history, or offer files with ", h("code", {}, "orderwire web --audit PATH"), "."];
    body.replaceChildren(h("div", { class: "card" }, empty("Nothing to audit yet", hint)));
  }
  const form = h("form", { class: "card", onsubmit }, h("label", {}, "Trace topic", topicInput("source")), h("button", { class: "primary" }, "Audit"), files);
  return { live: false, subject: "Audits are", parts: [{ node: form }, { node: body, refresh }] };
}
