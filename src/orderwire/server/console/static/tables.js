// The history of a table's tags or numeric columns. The URL holds the view, with times in UTC.
import { card, count, empty, failure, get, go, h, query } from "./elements.js";
import { gapList, historyChart } from "./history.js";
import { local, zone } from "./localtime.js";
import { utc } from "./message.js";
import { loadPlotly, noPlotly } from "./plot.js";
import { tagList, withoutTag } from "./tags.js";

const COLUMNS_MAX = 6;
const DEVICES_MAX = 8;
const FILTER_DELAY_MS = 300;
const HOUR = 3_600_000;
const RANGES = {
  "1h": ["Last hour", HOUR],
  "24h": ["Last 24 hours", 24 * HOUR],
  "7d": ["Last 7 days", 7 * 24 * HOUR],
  "30d": ["Last 30 days", 30 * 24 * HOUR],
  "365d": ["Last 365 days", 365 * 24 * HOUR],
  all: ["All rows"],
};

const code = (text) => h("code", {}, text);
const label = (text, input) => h("label", {}, text, input);
const option = (value, text, chosen) => h("option", { value, selected: value === chosen }, text);
const panel = (content) => h("div", { class: "card" }, content);
const wholeSeconds = ({ start, end }) => ({ start: Math.floor(start / 1000) * 1000, end: Math.ceil(end / 1000) * 1000 });
const stamp = (ms) => utc(ms).replace(" ", "T").replace(".000", "");
/** Return the milliseconds of a date or a time without a zone, in UTC. */
const parseUtc = (text) => Date.parse(/[T ]\d\d:\d\d/.test(text) ? `${text.replace(" ", "T").replace(/Z$/, "")}Z` : text);

function viewInUrl() {
  const given = new URLSearchParams(location.hash.split("?")[1]);
  const [lake, table, by, from, to, range] = ["lake", "table", "by", "from", "to", "range"].map((name) => given.get(name));
  const all = (name) => [...new Set(given.getAll(name))];
  const chosen = { column: all("column"), by, device: all("device"), topic: given.getAll("topic"), tag: given.getAll("tag") };
  return { lake, table, ...chosen, range: from || to ? null : Object.hasOwn(RANGES, range) ? range : "24h", from, to };
}

/** A card of checkboxes, of which at most `most` can be checked. */
function checklist({ heading, most, controls, choose, filter }) {
  const items = h("div", { class: "choices", role: "group", "aria-label": heading });
  const search = h("input", { type: "search", placeholder: "Filter", "aria-label": `Filter: ${heading}`, oninput: () => filter(search.value) });
  let chosen = [];
  const limit = () => items.querySelectorAll("input").forEach((box) => (box.disabled = !box.checked && chosen.length >= most));
  function toggle({ target }) {
    chosen = target.checked ? [...chosen, target.value] : chosen.filter((name) => name !== target.value);
    limit();
    choose(chosen);
  }
  function show(offered, checked, remark) {
    chosen = checked;
    const item = (value) => h("label", {}, h("input", { type: "checkbox", value, checked: chosen.includes(value), onchange: toggle }), h("span", {}, value));
    items.replaceChildren(...[...chosen.filter((name) => !offered.includes(name)), ...offered].map(item), h("small", {}, remark));
    limit();
  }
  return { node: card(heading, h("small", {}, `up to ${most}`), h("div", { class: "narrowing" }, controls, search), items), show, search };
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

/** An input for a local time. Until it is edited, it keeps which of two repeated hours it shows. */
function timeInput(name, oninput) {
  const node = h("input", { name, type: "datetime-local", step: "any", required: true, min: "1969-12-31T00:00", max: "9999-12-31T23:59", oninput });
  let shown = {};
  function set(ms) {
    node.value = local(ms);
    shown = { ms, text: node.value };
  }
  return { node, set, stamp: () => stamp(node.value === shown.text ? shown.ms : Math.max(0, Date.parse(node.value))) };
}

function explorer(view, tables, { columns, groupings, time, has_tags }, clockOffset) {
  const tags = has_tags && !view.by ? tagList(view, adoptTags(view), change) : null;
  const results = h("div", { class: "view" });
  const where = () => ({ lake: view.lake, table: view.table, by: view.by, topic: view.topic, tag: view.tag, ...span });
  let span = null;
  let charts = [];
  let listed = "";
  let loading = new AbortController();
  let typing = 0;

  const inUrl = () => `#tables?${query({ ...view, lake: new Set(tables.map(({ lake }) => lake)).size > 1 ? view.lake : null })}`;
  function change(values) {
    Object.assign(view, values);
    if (location.hash !== inUrl()) history.pushState(null, "", inUrl());
    load();
  }
  function setSpan(start, end) {
    const [from, to] = Object.values(end - start > 60_000 ? wholeSeconds({ start, end }) : { start, end }).map((ms) => stamp(Math.max(0, ms)));
    change({ range: null, from, to });
  }
  function widen() {
    const half = Math.ceil((span.end - span.start) / 2);
    setSpan(span.start - half, span.end + half);
  }

  const [from, to] = ["from", "to"].map((name) => timeInput(name, () => (range.value = "")));
  const range = h("select", { name: "range", onchange: () => range.value && change({ range: range.value, from: null, to: null }) },
    Object.entries(RANGES).map(([value, [text]]) => option(value, text)),
    option("", "Custom"),
  );
  const wider = h("button", { type: "button", onclick: widen }, "Zoom out");
  const download = h("a", { class: "button", download: true, hidden: true }, "Download CSV");
  function submit(event) {
    event.preventDefault();
    listed = "";
    change(range.value ? { range: range.value, from: null, to: null } : { range: null, from: from.stamp(), to: to.stamp() });
  }
  const form = h("form", { class: "card", onsubmit: submit },
    tableChooser(view, tables), label("Range", range), label(`From (${zone})`, from.node), label("To", to.node),
    h("button", { class: "primary" }, "Show"), wider, download,
  );

  const columnList = checklist({ heading: "Columns", most: COLUMNS_MAX, choose: (column) => change({ column }), filter: listColumns });
  function listColumns(text = "") {
    const matching = columns.filter((name) => name.toLowerCase().includes(text.toLowerCase()));
    columnList.show(matching, view.column, matching.length ? "" : "No numeric columns match.");
  }
  const by = h("select", { "aria-label": "Column that names the devices", onchange: () => change({ by: by.value, device: [] }) },
    groupings.map((name) => option(name, `By ${name}`, view.by)),
  );
  const deviceList = checklist({
    heading: "Devices",
    most: DEVICES_MAX,
    controls: by,
    choose: (device) => change({ device }),
    filter() {
      clearTimeout(typing);
      typing = setTimeout(listDevices, FILTER_DELAY_MS);
    },
  });
  async function listDevices() {
    const wanted = { ...where(), q: deviceList.search.value };
    const key = JSON.stringify([view.by, view.range, view.from, view.to, wanted.q]);
    if (!span) return deviceList.show([], view.device, "");
    if (key === listed) return;
    listed = key;
    const found = await get("tables/devices", wanted).catch((error) => ({ devices: [], error }));
    if (key !== listed) return;
    const remark = found.more ? "There are more; use the filter." : found.devices.length ? "" : "None found in this range.";
    deviceList.show(found.devices, view.device, found.error?.message ?? remark);
  }

  function show(drawn, ...content) {
    charts.forEach((chart) => chart.remove());
    charts = drawn;
    results.removeAttribute("aria-busy");
    results.replaceChildren(...drawn.map((chart) => chart.node), ...content);
  }
  async function resolveSpan(signal) {
    const now = Math.ceil((Date.now() + clockOffset) / 1000) * 1000;
    if (view.range === "all") {
      if (tags && !view.tag.length) return null;
      const extent = await get("tables/extent", { ...where(), start: null, end: null }, signal);
      return extent.start == null ? null : wholeSeconds(extent);
    }
    if (view.range) return { start: now - RANGES[view.range][1], end: now };
    const [start, end] = [view.from ? parseUtc(view.from) : 0, view.to ? parseUtc(view.to) : now];
    if (Number.isNaN(start + end)) throw new Error("A time in the URL is invalid; write it like 2026-01-31T09:30:00, in UTC.");
    return { start, end };
  }
  function noRows() {
    const all = h("button", { onclick: () => change({ range: "all", from: null, to: null }) }, "Show all rows");
    const subject = tags ? "The chosen tags have" : view.device.length ? "The chosen devices have" : "The table has";
    return h("div", { class: "empty" }, h("h3", {}, "No rows"), h("p", {}, `${subject} no rows in this range.`), view.range !== "all" && h("p", {}, all));
  }
  function titles(at) {
    if (!tags) return { heading: view.column[at], subject: "Device", names: view.device.length ? view.device : ["All devices"] };
    const others = withoutTag(view, at);
    return {
      heading: [h("small", { class: "line" }, view.topic[at]), view.tag[at]],
      controls: h("button", { class: "remove", "aria-label": "Remove", title: "Remove", onclick: () => change(others) }, "×"),
      subject: "Tag",
      names: [view.tag[at]],
    };
  }
  async function draw(signal) {
    span = await resolveSpan(signal);
    wider.disabled = !span;
    if (span) {
      from.set(span.start);
      to.set(span.end);
    }
    if (tags && !view.tag.length) return show([], panel(empty("No tag chosen", "Choose a tag to draw its history.")));
    if (!span) return show([], panel(empty("No rows", tags ? "The chosen tags have no readings with a time." : "This table is empty.")));
    if (!tags && !view.column.length) {
      return show([], panel(columns.length ? empty("No column chosen", "Choose a numeric column to draw it.") : empty("No numbers", "This table has no numeric columns.")));
    }
    const wanted = { ...where(), device: view.device };
    const [result] = await Promise.all([get("tables/history", { ...wanted, column: view.column }, signal), loadPlotly()]);
    signal.throwIfAborted();
    download.href = `api/tables/csv?${query({ ...wanted, column: view.column, zone })}`;
    download.hidden = false;
    const chart = (series, at) => historyChart({ ...titles(at), series, interval_ms: result.interval_ms, ...span, zoom: setSpan });
    const hasValues = result.rows > 0 || result.charts.flat().some((series) => series.mean.length || series.states?.length);
    const caption = h("p", { class: "muted" }, `${count(result.rows)} ${result.rows === 1 ? "row" : "rows"} by `, code(time), `, in the time zone ${zone}. Drag over a chart to zoom in.`);
    const gaps = h("div", {}, h("p", { class: "note" }, "Reading…"));
    show(hasValues || tags ? result.charts.map(chart) : [], result.rows ? caption : panel(noRows()), card("Gaps", h("span", { class: "key shaded" }, h("span", {}, "Shaded in the charts")), gaps));
    get("tables/gaps", wanted, signal).then((report) => {
      if (signal.aborted) return;
      gaps.replaceChildren(h("div", {}, gapList(report)));
      charts.forEach((each, at) => each.shade(report.tag_shades[at] ?? report.shades));
    }, (error) => gaps.replaceChildren(failure(error)));
  }
  async function load() {
    loading.abort();
    const { signal } = (loading = new AbortController());
    range.value = view.range ?? "";
    download.hidden = true;
    tags?.mark();
    results.setAttribute("aria-busy", true);
    await draw(signal).catch((error) => signal.aborted || show([], panel(error instanceof Error ? failure(error) : noPlotly())));
    if (!signal.aborted && !tags && groupings.length) listDevices();
  }

  if (!tags && !view.column.length) view.column = columns.slice(0, 1);
  history.replaceState(null, "", inUrl());
  listColumns();
  deviceList.show([], view.device, "Reading…");
  results.append(panel(h("div", { class: "empty" }, "Reading…")));
  load();
  return [form, h("div", { class: "explorer" }, tags?.node ?? h("div", { class: "view" }, columnList.node, groupings.length > 0 && deviceList.node), results)];
}

function tableChooser(view, tables) {
  const chosen = tables.findIndex(({ lake, table }) => lake === view.lake && table === view.table);
  const several = new Set(tables.map(({ lake }) => lake)).size > 1;
  const open = ({ target }) => go("tables", { ...tables[target.value], range: view.range, from: view.from, to: view.to });
  return label("Table", h("select", { name: "table", onchange: open },
    chosen < 0 && h("option", { disabled: true, selected: true }, "Choose a table"),
    tables.map(({ lake, table }, at) => option(at, several ? `${table} (${lake})` : table, chosen)),
  ));
}

export function tables() {
  const node = h("div", { class: "view" }, panel(h("div", { class: "empty" }, "Reading…")));
  async function content() {
    const view = viewInUrl();
    const { lakes, now_ms } = await get("tables");
    const clockOffset = now_ms - Date.now();
    if (!lakes.length) return [panel(empty("No lake", "Run ", code("orderwire up --ingest FILE"), ", or start the console with ", code("--lake FOLDER"), "."))];
    const banners = lakes.filter(({ error }) => error).map(({ error }) => h("p", { class: "banner", role: "status" }, error));
    const all = lakes.flatMap(({ lake, tables: names }) => names.map((table) => ({ lake, table })));
    if (!all.length) return [...banners, panel(empty("No tables", `A table appears in ${lakes.map(({ lake }) => lake).join(" or ")} once an ingest has stored typed rows.`))];
    view.table ??= (all.find(({ lake }) => lake === view.lake) ?? all[0]).table;
    view.lake ??= (all.find(({ table }) => table === view.table) ?? all[0]).lake;
    try {
      const offered = await get("tables/columns", { lake: view.lake, table: view.table });
      return node.isConnected ? [...banners, ...explorer(view, all, offered, clockOffset)] : [];
    } catch (error) {
      return [...banners, h("form", { class: "card" }, tableChooser(view, all)), panel(failure(error))];
    }
  }
  return { live: false, subject: "The tables are", parts: [{ node, refresh: async () => node.replaceChildren(...(await content())) }] };
}
