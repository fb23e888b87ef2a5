// What all charts share. Plotly interprets markup in labels, so text from users goes through `escaped`.

export const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
export const escaped = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");

/** Plotly would take a swipe for a zoom, so that a finger could not scroll the page. A tap still arrives as a click. */
const withholdTouch = (event) => event.stopPropagation();

/** Draw lines over time, in the page's colours. */
export function drawLines(plot, traces, { xaxis, yaxis, ...layout }, config = {}) {
  const axis = { gridcolor: colour("line"), zerolinecolor: colour("line") };
  plot.addEventListener("touchstart", withholdTouch, { capture: true, passive: true });
  Plotly.react(plot, traces, {
    width: plot.clientWidth,
    font: { family: getComputedStyle(plot).fontFamily, size: 11, color: colour("muted") },
    paper_bgcolor: colour("card"),
    plot_bgcolor: colour("card"),
    xaxis: { ...axis, type: "date", showgrid: false, ...xaxis },
    yaxis: { ...axis, automargin: true, exponentformat: "e", minexponent: 12, separatethousands: true, ...yaxis },
    ...layout,
  }, { displayModeBar: false, showTips: false, ...config });
}
