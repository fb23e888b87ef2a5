// The lists from which the user chooses a wide table's columns and devices.
import { card, h } from "./elements.js";
import { live, SLOW_MS } from "./live.js";
import { patch } from "./patch.js";

const COLUMNS_MAX = 6;
const DEVICES_MAX = 8;
const DEVICES_REFRESH_MS = 30_000;
/** The text of each filter, so that Back finds it as it was. */
const filters = new Map();

/** Return the checkboxes for one of the view's lists of names. */
function checkboxes({ offered, remark }, view, list, most, change) {
  const chosen = view[list];
  const toggle = ({ target }) => change({ [list]: target.checked ? [...view[list], target.value] : view[list].filter((name) => name !== target.value) });
  function item(value) {
    const checked = chosen.includes(value);
    return h("label", { "data-key": value }, h("input", { type: "checkbox", value, checked, disabled: !checked && chosen.length >= most, onchange: toggle }), h("span", {}, value));
  }
  return [[...chosen.filter((name) => !offered.includes(name)), ...offered].map(item), h("small", {}, remark)];
}

function filterInput({ lake, table }, heading, changed) {
  const key = JSON.stringify([lake, table, heading]);
  function oninput({ target }) {
    filters.set(key, target.value);
    changed();
  }
  return h("input", { type: "search", value: filters.get(key), placeholder: "Filter", "aria-label": `Filter: ${heading}`, oninput });
}

const listCard = (heading, most, controls, items) =>
  card(heading, h("small", {}, `up to ${most}`), h("div", { class: "narrowing" }, controls), h("div", { class: "choices", role: "group", "aria-label": heading }, items));

/** Return both cards. Call `show()` when the view or `schema` has changed. `where()` returns the table and the time range. */
export function choiceLists(view, schema, where, change) {
  const columns = h("div");
  const columnFilter = filterInput(view, "Columns", show);
  const deviceFilter = filterInput(view, "Devices", () => devices.reload());
  const by = h("select", { "aria-label": "Column that names the devices", onchange: () => change({ by: by.value, device: [] }) });
  let found = null;
  const deviceBoxes = () => checkboxes(found, view, "device", DEVICES_MAX, change);
  const devices = live(async ({ get }) => {
    found = null;
    const { devices: offered, more } = await get("tables/devices", { ...where(), q: deviceFilter.value });
    found = { offered, remark: more ? "There are more; use the filter." : offered.length ? "" : "None found in this range." };
    return deviceBoxes();
  }, { every: DEVICES_REFRESH_MS, timeout: SLOW_MS });

  function show() {
    const offered = schema.columns.filter((name) => name.toLowerCase().includes(columnFilter.value.toLowerCase()));
    patch(columns, checkboxes({ offered, remark: offered.length ? "" : "No numeric columns match." }, view, "column", COLUMNS_MAX, change));
    patch(by, schema.groupings.map((value) => h("option", { value, selected: value === view.by, "data-key": value }, `By ${value}`)));
    if (found) patch(devices.node, deviceBoxes());
  }
  const node = h("div", { class: "view" },
    listCard("Columns", COLUMNS_MAX, columnFilter, columns),
    schema.groupings.length > 0 && listCard("Devices", DEVICES_MAX, [by, deviceFilter], devices.node),
  );
  return { node, show, reload: devices.reload };
}
