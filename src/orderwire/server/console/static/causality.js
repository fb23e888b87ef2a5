// A persistent sample between its causes and effects, as a space-time diagram. Time runs down.
import { badge, card, count, h, link, list, millis, note, plain, svg } from "./elements.js";
import { live, SLOW_MS } from "./live.js";
import { briefValue, messageDetails } from "./message.js";

const ROW = 68;
const THOROUGH_S = 20;
const REFRESH_MS = 10_000;

const writerOf = (event) => event.message?.sample.writer;
const elapsed = (ms) => (ms < 0 ? "−" : "+") + (Math.abs(ms) < 10_000 ? millis(Math.abs(ms)) : `${count(Math.round(Math.abs(ms) / 1000))} s`);

function diagram({ events, edges, focus }, isolation) {
  const role = (index) => (index < focus ? "cause" : index > focus ? "effect" : "focus");
  const laneOf = (event) => writerOf(event) ?? `stream ${event.stream}`;
  const lanes = [...new Set(events.map(laneOf))];
  const gap = Math.min(110, (0.38 * Math.min(innerWidth, 1280)) / lanes.length);
  const upright = gap >= 70;
  const top = upright ? 36 : 76;
  const x = (name) => (lanes.indexOf(name) + 0.5) * gap;
  const at = (index) => [x(laneOf(events[index])), top + (index + 0.5) * ROW];
  const height = top + events.length * ROW;

  function lane(name) {
    const most = upright ? Math.floor(gap / 8) : 9;
    const place = upright ? { x: x(name), y: 24, "text-anchor": "middle" } : { transform: `translate(${x(name) + 4} ${top - 6}) rotate(-90)` };
    return [
      svg("line", { class: "lane", x1: x(name), x2: x(name), y1: top, y2: height }),
      svg("text", place, svg("title", {}, name), [...name].length > most ? `${[...name].slice(0, most - 1).join("")}…` : name),
    ];
  }

  function arrow([from, to]) {
    const [[x1, y1], [x2, y2]] = [at(from), at(to)];
    const length = Math.hypot(x2 - x1, y2 - y1) - 9;
    return svg("g", { class: role(to > focus ? to : from), transform: `translate(${x1} ${y1}) rotate(${(Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI})` },
      svg("path", { class: "arrow", d: `M0 0H${length - 6}` }),
      svg("polygon", { points: `${length - 9},-4 ${length},0 ${length - 9},4` }),
    );
  }

  function row(event, index) {
    const { message } = event;
    const name = `${plain(event.topic)} #${count(event.sequence)}`;
    const where = message && index !== focus && { topic: event.kafka_topic, partition: message.partition, at: message.offset, isolation };
    return h("div", { class: `event ${role(index)}` },
      h("span", { title: name }, badge(index === focus ? "selected" : role(index)), " ", where ? link("causality", where, name) : h("strong", {}, name)),
      h("small", {}, [writerOf(event), index !== focus && elapsed(event.after_ms)].filter(Boolean).join(", ")),
      message ? h("samp", {}, briefValue(message)) : h("small", {}, "not in the log, or not readable by you"),
    );
  }

  const dot = (event, index) =>
    svg("circle", { class: `${role(index)} ${event.message ? "" : "absent"}`, cx: at(index)[0], cy: at(index)[1], r: index === focus ? 8 : 5.5 });
  const rows = h("div", { class: "events" }, events.map(row));
  rows.style.paddingTop = `${top}px`;
  return h("div", { class: "spacetime" },
    svg("svg", { width: gap * lanes.length, height, role: "img", "aria-label": "Space-time diagram" }, lanes.map(lane), edges.map(arrow), events.map(dot)),
    rows,
  );
}

export function causality({ topic, partition, at, isolation }) {
  let seconds = null;
  function searchThoroughly() {
    seconds = THOROUGH_S;
    body.reload();
  }
  const body = live(async ({ get }) => {
    const found = await get("messages/causality", { topic, partition, at, isolation, seconds });
    const notes = [
      "Only persistent topics are shown. A message on a Volatile or TransientLocal topic is left out even if it is a direct cause or effect; make its topic Persistent to see it here.",
      found.more_causes > 0 && `${count(found.more_causes)} earlier causes are not shown.`,
      found.more_effects > 0 && `${count(found.more_effects)} later effects are not shown.`,
      found.denied.length > 0 && `You may not read ${list(found.denied)}.`,
      found.offline > 0 && `${count(found.offline)} partitions are offline.`,
      found.unread > 0 && [`${count(found.unread)} later records were only sampled, so effects may be missing. `, !seconds && h("button", { onclick: searchThoroughly }, `Search for ${THOROUGH_S} s`)],
    ];
    const back = link("messages", { topic, partition, start: "offset", at, isolation }, "Messages from here");
    return [
      card("Causes and effects", back, diagram(found, isolation), notes.filter(Boolean).map((text) => note(text))),
      card("Selected message", null, h("div", { class: "message" }, messageDetails(found.events[found.focus].message, isolation))),
    ];
  }, { every: REFRESH_MS, timeout: SLOW_MS, class: "view" });
  return { subject: "The brokers are", parts: [body] };
}
