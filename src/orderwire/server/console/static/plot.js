// What all charts share. Plotly interprets markup in labels, so it gets only numbers and constant
// names; text from users goes into ordinary elements.
import { empty, h } from "./elements.js";

let plotly = null;

export const loadPlotly = () =>
  (plotly ??= new Promise((onload, onerror) => document.head.append(h("script", { src: "plotly.js", onload, onerror }))));
export const noPlotly = () => empty("No chart", "plotly.js did not load; reload the page.");
export const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);

/** Draw lines over time, in the page's colours. */
export function drawLines(plot, traces, { xaxis, yaxis, ...layout }, config = {}) {
  const axis = { gridcolor: colour("line"), zerolinecolor: colour("line") };
  Plotly.react(plot, traces, {
    width: plot.clientWidth,
    font: { family: getComputedStyle(plot).fontFamily, size: 11, color: colour("muted") },
    paper_bgcolor: colour("card"),
    plot_bgcolor: colour("card"),
    xaxis: { ...axis, type: "date", showgrid: false, ...xaxis },
    yaxis: { ...axis, ...yaxis },
    ...layout,
  }, { displayModeBar: false, showTips: false, ...config });
}
