// Loads the console. A browser never repeats a failed import, so after one this reloads the page once the server responds.
const RETRY_MS = 2000;

function retry() {
  document.querySelector("main").textContent = "The console did not load. Retrying automatically.";
  const reloadIfUp = ({ ok }) => (ok ? location.reload() : retry());
  setTimeout(() => fetch("static/console.js", { signal: AbortSignal.timeout(5 * RETRY_MS) }).then(reloadIfUp, retry), RETRY_MS);
}

const hasStyles = getComputedStyle(document.body).getPropertyValue("--page") !== "";
if (hasStyles) import("./console.js").catch(retry);
else retry();
