// Audit results, with a space-time diagram for each violation.
import { topicInput } from "./cluster.js";
import { badge, card, code, count, empty, go, grid, h, link, moment, note, pager, query, tiles } from "./elements.js";
import { live, SLOW_MS } from "./live.js";

const REFRESH_MS = 5000;
const CHECKS_PER_PAGE = 10;
const VIOLATIONS_PER_PAGE = 5;
const TONES = { VALID: "good", INVALID: "bad", UNKNOWN: "warn" };

const isSameCheck = (one, other) => one.run === other?.run && one.id === other?.id;

function violation(row, index, where) {
  const missing = (text) => h("p", { class: "muted" }, text);
  const src = `api/audit/diagram?${query({ ...where, index })}`;
  // The next refresh replaces this text with a new image, which is requested again.
  const onerror = (event) => event.target.parentNode.replaceWith(missing("No diagram could be drawn from the trace."));
  return h("article", { class: "violation", "data-key": src },
    h("h3", {}, h("span", { class: "muted" }, `${count(index + 1)}. `), row.text),
    row.drawable && h("div", { class: "scroll diagram" }, h("img", { src, alt: `Space-time diagram: ${row.text}`, onerror })),
  );
}

function violations(check, found, where, turn) {
  return card(`${check.id}: ${check.title}`, h("span", { class: "muted" }, check.run),
    found.rows.map((row, at) => violation(row, found.page * VIOLATIONS_PER_PAGE + at, where)),
    pager(found, VIOLATIONS_PER_PAGE, turn),
    found.total < check.violations && note(`The first ${found.total} of ${count(check.violations)}; `, code("orderwire audit --violations"), " lists all."),
  );
}

function headline(result) {
  const broken = result.checks.filter((check) => check.promised);
  return tiles([
    ["Verdict", result.verdict, `at ${moment(result.time * 1000)}`, TONES[result.verdict]],
    ["Violations", count(broken.reduce((sum, check) => sum + check.violations, 0)), "of guaranteed properties"],
    ...Object.entries(result.scope).map(([name, value]) => [name, count(value)]),
  ]);
}

function checkList(checks, page, change) {
  const opener = (total, check) => (total ? h("button", { onclick: () => change({ check, violationPage: 0 }) }, `Show ${count(total)}`) : "0");
  const columns = [
    ["Run", "run", null, "name"],
    ["Check", "id"],
    ["Guarantee", "title", (title, check) => [title, h("small", { class: "line" }, check.promised ? check.reason : "not guaranteed by this order")], "prose"],
    ["Verdict", "verdict", (verdict, check) => badge(verdict, check.promised ? TONES[verdict] : "")],
    ["Violations", "violations", opener, "number"],
  ];
  const shown = checks.slice(CHECKS_PER_PAGE * page, CHECKS_PER_PAGE * (page + 1));
  return [grid(columns, shown), pager({ page, total: checks.length }, CHECKS_PER_PAGE, (checkPage) => change({ checkPage }))];
}

/** Return a part with the audit of `source`, or else of the first offered one. It is repeated when the source changes. */
function report(source) {
  const chosen = { check: null, checkPage: 0, violationPage: 0 };
  let result = null;
  let auditing = false;
  async function change(values) {
    Object.assign(chosen, values);
    await part.reload();
    if (values.check) part.node.lastChild.scrollIntoView({ behavior: "smooth" });
  }
  async function content(get) {
    const checks = result.checks.toSorted((a, b) => Boolean(b.violations) - Boolean(a.violations));
    const violated = checks.filter((check) => check.violations);
    const check = violated.find((each) => isSameCheck(each, chosen.check)) ?? violated.find((each) => each.promised) ?? violated[0];
    const where = { source, run: check?.run, check: check?.id, version: result.version };
    const found = check && (await get("audit/violations", { ...where, page: chosen.violationPage, size: VIOLATIONS_PER_PAGE }));
    return [
      headline(result),
      card(source, null, checkList(checks, chosen.checkPage, change), result.notes.map((text) => note(text))),
      check && violations(check, found, where, (violationPage) => change({ violationPage })),
    ];
  }
  const part = live(async ({ get, again }) => {
    source ??= (await get("audit/sources"))[0];
    if (!source) return empty("Nothing to audit yet", "Enter a topic that holds a trace or a replication history, or offer files with ", code("orderwire web --audit PATH"), ".");
    if (auditing) {
      result = await get("audit", { source });
      auditing = false;
    } else if (!part.node.hasAttribute("aria-busy") && (await get("audit/version", { source })).version !== result?.version) {
      auditing = true;
      again();
      if (!result) return empty(`Auditing ${source}…`);
    }
    const outdated = h("p", { class: "banner", role: "status" }, "The source has changed, so this result is out of date. Auditing it again…");
    return [auditing && outdated, await content(get)];
  }, { every: REFRESH_MS, timeout: SLOW_MS, class: "view" });
  return part;
}

export function audit({ source }) {
  const onsubmit = (event) => {
    event.preventDefault();
    go("audit", { source: event.target.elements.source.value });
  };
  const offered = live(async ({ get }) => (await get("audit/sources")).map((each, at) =>
    link("audit", { source: each }, badge(each, (source ? each === source : at === 0) ? "chosen" : ""))), { class: "sources" });
  const form = h("form", { class: "card", onsubmit }, h("label", {}, "Trace topic", topicInput("source")), h("button", { class: "primary" }, "Audit"), offered.node);
  return { subject: "The audit is", parts: [{ node: form }, report(source)] };
}
