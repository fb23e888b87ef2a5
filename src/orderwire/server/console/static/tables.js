// The history of a table's tags or numeric columns. The URL holds the view, with times in UTC.
import { choiceLists } from "./choices.js";
import { banner, code, count, empty, failure, go, h, query } from "./elements.js";
import { gapCard } from "./gaps.js";
import { chartCards } from "./history.js";
import { live, loadScript, SLOW_MS } from "./live.js";
import { toSecond, zone } from "./localtime.js";
import { kept, patch } from "./patch.js";
import { rangeForm, RANGES, spanOf, wholeSeconds } from "./range.js";
import { tagList, withoutTag } from "./tags.js";

const REFRESH_MS = 5000;
const hasSeveralLakes = (tables) => new Set(tables.map(({ lake }) => lake)).size > 1;

function viewInUrl() {
  const given = new URLSearchParams(location.hash.split("?")[1]);
  const [lake, table, by, from, to, range] = ["lake", "table", "by", "from", "to", "range"].map((name) => given.get(name));
  const all = (name) => [...new Set(given.getAll(name))];
  const chosen = { column: all("column"), by, device: all("device"), topic: given.getAll("topic"), tag: given.getAll("tag") };
  return { lake, table, ...chosen, range: from || to ? null : Object.hasOwn(RANGES, range) ? range : "24h", from, to };
}

/** Read a URL's devices as topics and its columns as tags. Return what names no single tag, as a search. */
function adoptTags(view) {
  const pairs = view.device.flatMap((topic) => view.column.map((tag) => [topic, tag]));
  const [topics, tags] = [[...view.topic, ...view.device], [...view.tag, ...view.column]];
  Object.assign(view, { column: [], device: [] });
  if (pairs.length) Object.assign(view, { topic: pairs.map(([topic]) => topic), tag: pairs.map(([, tag]) => tag) });
  if (topics.length && tags.length) return "";
  Object.assign(view, { topic: [], tag: [] });
  return topics[0] ?? tags[0] ?? "";
}

function tableChooser(view, tables) {
  const chosen = tables.findIndex(({ lake, table }) => lake === view.lake && table === view.table);
  const open = ({ target }) => go("tables", { ...tables[target.value], range: view.range, from: view.from, to: view.to });
  const option = ({ lake, table }, at) => h("option", { value: at, selected: at === chosen, "data-key": `${lake}/${table}` }, hasSeveralLakes(tables) ? `${table} (${lake})` : table);
  return ["Table", h("select", { name: "table", onchange: open }, chosen < 0 && h("option", { disabled: true, selected: true }, "Choose a table"), tables.map(option))];
}

/** Return the form, the lists and the charts of one table. Call `show()` when `known` has changed: the tables, the schema and the clock. */
function explorer(view, known) {
  const hasTags = known.has_tags && !view.by;
  const now = () => Date.now() + known.clockOffset;
  const where = () => ({ lake: view.lake, table: view.table, by: view.by });
  const inUrl = () => `#tables?${query({ ...view, lake: hasSeveralLakes(known.tables) ? view.lake : null })}`;
  const chooser = h("label");
  const form = rangeForm(view, chooser, change);
  const lists = hasTags ? tagList(view, adoptTags(view), change) : choiceLists(view, known, () => ({ ...where(), ...spanOf(view, now()) }), change);
  const cardsOf = chartCards(form.zoom);
  const results = live(load, { every: REFRESH_MS, timeout: SLOW_MS, class: "view" });

  function change(values) {
    const changed = { ...form.takeTyped(), ...values };
    Object.assign(view, changed);
    if (location.hash !== inUrl()) history.pushState(null, "", inUrl());
    lists.show();
    if ("range" in changed || "by" in changed) lists.reload?.();
    results.reload();
  }
  function titles(at) {
    if (!hasTags) return { id: view.column[at], heading: view.column[at], subject: "Device", names: view.device.length ? view.device : ["All devices"] };
    const others = withoutTag(view, at);
    return {
      id: JSON.stringify([view.topic[at], view.tag[at], at]),
      heading: [h("small", { class: "line" }, view.topic[at]), view.tag[at]],
      controls: h("button", { class: "remove", "aria-label": "Remove", title: "Remove", onclick: () => change(others) }, "×"),
      subject: "Tag",
      names: [view.tag[at]],
    };
  }
  function noRows() {
    const subject = hasTags ? "The chosen tags have" : view.device.length ? "The chosen devices have" : "The table has";
    const all = view.range !== "all" && h("p", {}, h("button", { onclick: () => form.choose("all") }, "Show all rows"));
    return h("div", { class: "empty" }, h("h3", {}, "No rows"), h("p", {}, `${subject} no rows in this range.`), all);
  }
  function nothingChosen() {
    if (hasTags) return empty("No tag chosen", "Choose a tag to draw its history.");
    return known.columns.length ? empty("No column chosen", "Choose a numeric column to draw it.") : empty("No numbers", "This table has no numeric columns.");
  }
  function drawn(result, report, span) {
    const hasValues = result.rows > 0 || result.charts.flat().some((series) => series.mean.length || series.states?.length);
    const start = result.start_ms;
    const clipped = (ranges) => ranges.filter(([, to]) => to >= start).map(([from, to]) => [Math.max(from, start), to]);
    const later = report.known_until_ms < span.end ? [[report.known_until_ms, span.end]] : [];
    const shades = (at) => ({ later: clipped(later), gap: clipped(report.tag_shades?.[at] ?? report.shades ?? []) });
    const charts = hasValues || hasTags ? result.charts.map((series, at) => ({ ...titles(at), series, shades: shades(at) })) : [];
    const caption = h("p", { class: "muted" },
      `${count(result.rows)} ${result.rows === 1 ? "row" : "rows"} by `, code(known.time), `, in the time zone ${zone}. `,
      start > span.start && `The charts begin at the first reading, ${toSecond(start)}. `,
      h("span", { class: "mouse" }, "Drag over a chart to zoom in."),
    );
    return [cardsOf(charts, { start, end: span.end, interval: result.interval_ms }), hasValues ? caption : noRows(), gapCard(report, span)];
  }
  async function load({ get }) {
    const selection = { ...where(), topic: view.topic, tag: view.tag, device: view.device, column: view.column };
    const isChosen = view.tag.length + view.column.length > 0;
    let span = spanOf(view, now());
    if (!span && isChosen) {
      const extent = await get("tables/extent", selection);
      span = extent.start == null ? null : wholeSeconds(extent);
    }
    form.show(span, span && isChosen ? selection : null);
    if (!isChosen) return [cardsOf([]), nothingChosen()];
    if (!span) return [cardsOf([]), empty("No rows", hasTags ? "The chosen tags have no readings." : "This table is empty.")];
    await loadScript("plotly.js");
    const [result, report] = await Promise.all([
      get("tables/history", { ...selection, ...span, fit: Boolean(view.range) }),
      // The charts are of use even if the lake's account cannot be read.
      get("tables/gaps", { ...selection, ...span }).catch((error) => (error.status ? { error } : Promise.reject(error))),
    ]);
    return drawn(result, report, span);
  }
  function show() {
    patch(chooser, tableChooser(view, known.tables));
    lists.show();
    return nodes;
  }

  if (!hasTags && !view.column.length) view.column = known.columns.slice(0, 1);
  history.replaceState(null, "", inUrl());
  const nodes = [kept(form.node), kept(h("div", { class: "explorer" }, lists.node, results.node))];
  return show;
}

export function tables() {
  const view = viewInUrl();
  const known = {};
  let showExplorer = null;
  async function load({ get }) {
    const { lakes, now_ms } = await get("tables");
    const clockOffset = now_ms - Date.now();
    if (!lakes.length) return empty("No lake", "Run ", code("orderwire up --ingest FILE"), ", or start the console with ", code("--lake FOLDER"), ".");
    const banners = lakes.filter(({ error }) => error).map(({ error }) => banner(error));
    const all = lakes.flatMap(({ lake, tables: names }) => names.map((table) => ({ lake, table })));
    if (!all.length) return [banners, empty("No tables", `A table appears in ${lakes.map(({ lake }) => lake).join(" or ")} once an ingest has stored typed rows.`)];
    const table = view.table ?? (all.find(({ lake }) => lake === view.lake) ?? all[0]).table;
    const lake = view.lake ?? (all.find((each) => each.table === table) ?? all[0]).lake;
    try {
      Object.assign(known, await get("tables/columns", { lake, table }), { tables: all, clockOffset });
    } catch (error) {
      if (!error.status || (showExplorer && error.status >= 500)) throw error;
      return [banners, h("form", { class: "card" }, h("label", {}, tableChooser({ ...view, lake, table }, all))), failure(error)];
    }
    showExplorer ??= explorer(Object.assign(view, { lake, table }), known);
    return [banners, showExplorer()];
  }
  return { subject: "The tables are", parts: [live(load, { every: REFRESH_MS, class: "view" })] };
}
