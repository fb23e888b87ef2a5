// Times in the browser's zone. Plotly knows no zones, and a local hour can repeat or be skipped, so
// charts place milliseconds since 1970 on a linear axis and take their labels from here.
import { utc } from "./message.js";

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const CLOCK_STEPS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500,
  ...[SECOND, MINUTE].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
  ...[1, 2, 3, 6, 12].map((count) => count * HOUR),
];
const DAY_STEPS = [1, 2, 7, 14];
const MONTH_STEPS = [1, 2, 3, 6, ...[1, 2, 5, 10, 20, 100, 1000, 10_000].map((years) => 12 * years)];

export const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
const offset = (ms) => -new Date(ms).getTimezoneOffset() * MINUTE;

/** Such as 2026-10-25 02:30:00, with milliseconds if it has any. */
export const local = (ms) => utc(ms + offset(ms)).replace(".000", "");
const offsetText = (ms) => `${offset(ms) < 0 ? "-" : "+"}${utc(Math.abs(offset(ms))).slice(11, 16)}`;
const isNearChange = (ms) => offset(ms - 2 * HOUR) !== offset(ms + 2 * HOUR);
/** Like `local`, with the offset from UTC around a change of the clocks. */
export const unambiguous = (ms) => (isNearChange(ms) ? `${local(ms)} ${offsetText(ms)}` : local(ms));
export const toSecond = (ms) => unambiguous(Math.floor(ms / SECOND) * SECOND);

function clockTicks(start, end, step) {
  const stride = Math.min(step, step < 15 * MINUTE ? 5 * MINUTE : 15 * MINUTE); // divides every offset
  const times = [];
  for (let ms = Math.ceil(start / stride) * stride; ms <= end; ms += stride) {
    if ((ms + offset(ms)) % step === 0) times.push(ms);
  }
  const changes = offset(start) !== offset(end) || isNearChange(start);
  const remarks = (ms) => [local(ms).slice(0, 10), ...(changes ? [`UTC${offsetText(ms)}`] : [])];
  // A repeated hour can put two ticks closer together than their labels allow.
  return times.filter((ms, at) => !at || ms - times[at - 1] > step / 2).map((ms, at, kept) => {
    const fresh = remarks(ms).filter((text) => !at || !remarks(kept[at - 1]).includes(text));
    return [ms, [local(ms).slice(11, step < MINUTE ? 23 : 16), ...fresh].join("<br>")];
  });
}

function calendarTicks(start, end, least) {
  const first = new Date(start);
  const days = DAY_STEPS.find((count) => count * DAY >= least);
  const months = MONTH_STEPS.find((count) => count * 31 * DAY >= least);
  const midnight = (at) => days
    ? new Date(first.getFullYear(), first.getMonth(), first.getDate() + at * days).getTime()
    : new Date(first.getFullYear(), at * months).getTime();
  const ticks = [];
  for (let at = 0; midnight(at) <= end; at++) {
    if (midnight(at) >= start) ticks.push([midnight(at), local(midnight(at)).slice(0, days ? 10 : 7)]);
  }
  return ticks;
}

/** Return Plotly's axis for a time range, with up to about `most` ticks at round local times. */
export function timeAxis(start, end, most) {
  const least = (end - start) / Math.max(1, most);
  const step = CLOCK_STEPS.find((each) => each >= least);
  const ticks = step ? clockTicks(start, end, step) : calendarTicks(start, end, least);
  return { type: "linear", range: [start, end], zeroline: false, tickangle: 0, tickvals: ticks.map(([ms]) => ms), ticktext: ticks.map(([, text]) => text) };
}
