// Refreshes the page. Replaces only the changed sections, which preserves focus and scroll position.
const INTERVAL_MS = 5000;
const TIMEOUT_MS = 30000;

const autoRefresh = document.getElementById("auto-refresh");
const stale = document.getElementById("stale");

async function refresh() {
  const response = await fetch(".", { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error("cannot reach the controller. Check that smartup ui or kubectl port-forward is still running.");
  });
  const text = await response.text();
  if (!response.ok) throw new Error(text);
  const fresh = new DOMParser().parseFromString(text, "text/html");
  for (const part of fresh.querySelectorAll("[data-live]")) {
    const shown = document.getElementById(part.id);
    if (shown && !shown.isEqualNode(part)) shown.replaceChildren(...part.childNodes);
  }
}

async function poll() {
  if (autoRefresh.checked && !document.hidden) {
    const warning = await refresh().then(() => "", (error) => `This page is out of date: ${error.message}`);
    // Screen readers announce every assignment, so assign only on change.
    if (stale.textContent !== warning) stale.textContent = warning;
  }
  setTimeout(poll, INTERVAL_MS);
}

autoRefresh.parentElement.hidden = false;
setTimeout(poll, INTERVAL_MS);
