// The verdict on the recording, with what to do about each finding.
import { ago, code, count, h, link, moment } from "./elements.js";
import { live } from "./live.js";

const HEADINGS = {
  good: "The recording is healthy",
  warn: "The recording needs attention",
  bad: "The recording is interrupted",
  unknown: "The state of the recording is unknown",
  none: "Nothing is being recorded",
  hidden: "No recording is visible to you",
};
const EXPLANATIONS = {
  none: "No bridge, ingest or persistent writer is running. Publish/subscribe needs none of them.",
  hidden: "No bridge, ingest or persistent writer is running, or the brokers' ACLs hide their status from your login.",
};

const withCommands = (text) => text.split("`").map((part, at) => (at % 2 ? code(part) : part));
const finding = ({ level, text, remedy, page }) =>
  h("li", { class: level }, h("strong", {}, text), " ", withCommands(remedy), " ", link(page, {}, "Details"));

function facts({ online, ingests, record_age_s, lakes }) {
  const counted = lakes.filter(({ readable }) => readable).map(({ as_of_ms }) => as_of_ms);
  return [
    online > 0 && `${count(online)} ${online === 1 ? "source is" : "sources are"} online. `,
    record_age_s != null && `The last reported message arrived ${ago(record_age_s)}. `,
    ingests > 0 && `${count(ingests)} ${ingests === 1 ? "ingest is" : "ingests are"} running. `,
    counted.length > 0 && `Gaps are counted up to ${moment(Math.min(...counted))}.`,
  ];
}

function verdict(state, ...details) {
  return h("section", { class: `card health ${state}`, role: "status" }, h("h2", {}, HEADINGS[state]), details);
}

export function health() {
  async function load({ get }) {
    const { state, findings, ...all } = await get("health");
    return verdict(state, findings.length > 0 && h("ul", {}, findings.map(finding)), h("p", { class: "muted" }, EXPLANATIONS[state] ?? facts(all)));
  }
  return live(load, { whileStale: () => verdict("unknown") });
}
